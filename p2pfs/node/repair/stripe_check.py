"""Checks a batch of stripes: finds their blocks, queues their repair, and tidies this node's own blocks."""

from __future__ import annotations

from collections.abc import Mapping

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.core.stripes.counts import count_stripe
from p2pfs.core.stripes.decisions import Assessment, assess
from p2pfs.core.stripes.placement import Host, Topology
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations
from p2pfs.node.members.own_disks import present_disks
from p2pfs.node.repair.backlog import Backlog
from p2pfs.node.repair.stripe_plan import plan_repair
from p2pfs.node.repair.stripe_repair import StripeRepair
from p2pfs.node.repair.stripe_tidy import LocalView, StripeTidy
from p2pfs.node.stripes.audit_results import Result
from p2pfs.node.stripes.block_exchange import Located, StripeExchange


class StripeCheck:
    """The audit of stripes decides which are due."""

    def __init__(self, exchange: StripeExchange, backlog: Backlog, repair: StripeRepair, tidy: StripeTidy) -> None:
        self._exchange, self._here, self._cluster = exchange, exchange.here, exchange.cluster
        self._backlog = backlog
        self._repair = repair
        self._tidy = tidy

    def run(self, topology: Topology, views: list[LocalView]) -> dict[Stripe, Result]:
        """Return the state of each stripe."""
        results = {it.stripe: Result(it.stripe.shard) for it in views}
        me, present = self._cluster.id, present_disks(self._cluster, self._here.disks)
        coordinated = {it.stripe for it in views if it.is_live and topology.coordinator(it.stripe.shard) == me}
        irregular = {it.stripe for it in views if it.is_live and _is_irregular(it, topology.hosts[me])}
        located = self._locate(topology, {it.stripe: it.members for it in views}, coordinated, irregular)
        dead = {it.id for it in self._cluster.dead_members()}
        is_certain = not located.unresponsive and all(it.is_reachable for it in topology.hosts.values())
        half_full = self._exchange.half_full()
        assessments = {it: assess(topology, it, located.of(it), half_full) for it in coordinated | irregular}
        for stripe in coordinated:
            result, assessment = results[stripe], assessments[stripe]
            result.counts = count_stripe(stripe, assessment, is_certain)
            if result.counts.lost:
                result.lost, result.lost_with = absent_leaves(stripe, located.of(stripe)), present
            if assessment.absent and plan_repair(
                topology, stripe, located.of(stripe), dead, located.unresponsive, half_full
            ).transfers:
                self._repair.add(stripe, assessment.survival.disks)
            # A new disk, space on a full one, or the return of a member changes the basis.
            is_done = not assessment.absent and assessment.survival.covers(assessment.planned)
            is_away = [not topology.hosts[assessment.members[it]].is_reachable for it in assessment.absent]
            must_wait = assessment.lacks_space or (bool(is_away) and all(is_away))
            result.is_settled = is_done or (must_wait and not located.unresponsive)
        for view in views:
            result, locations = results[view.stripe], located.of(view.stripe)
            self._tidy_up(topology, view, assessments.get(view.stripe), locations, result)
        return results

    def _locate(
        self, topology: Topology, members: Mapping[Stripe, list[str]], counted: set[Stripe], irregular: set[Stripe]
    ) -> Located:
        """Believe the members' indexes only for stripes that they show in place, of which nothing is removed."""
        if self._backlog.checks_files:
            return self._exchange.locate(topology, counted | irregular)
        listed = self._exchange.locate(topology, counted - irregular, "index")
        doubtful = irregular | {
            it for it in counted
            if [[one.member for one in copies] for copies in listed.of(it)]
            != [[id] * topology.hosts[id].is_reachable for id in members[it]]
        }
        checked = {block for it in doubtful for block in it.blocks}
        doubtful.update(it for it in counted if not checked.isdisjoint(it.blocks))
        found = self._exchange.locate(topology, doubtful)
        for block in listed.copies.keys() - checked:
            found.copies[block] |= listed.copies[block]
        return found._replace(unresponsive=found.unresponsive | listed.unresponsive)

    def _tidy_up(
        self, topology: Topology, view: LocalView, assessment: Assessment | None, locations: Locations,
        result: Result,
    ) -> None:
        members = assessment.members if assessment else view.members
        is_in_place = assessment is None or not assessment.absent
        result.has_moved = not view.is_arranged or bool(view.belonging_elsewhere(self._cluster.id, view.members))
        if assessment is not None:
            is_missing = any(members[position] == self._cluster.id for position in assessment.absent)
            waiting = self._tidy.hand_over(view, members, locations)
            # Otherwise a copy that comes back would give its shard the expected checksum again, and stay unnoticed.
            self._backlog.unexpected.update(map(shard_of, view.belonging_elsewhere(self._cluster.id, members)))
            result.surplus_blocks += len(waiting)
            result.surplus_bytes += sum(waiting)
            result.temporary_bytes += sum(waiting) * is_in_place
            result.waits_for_stores |= bool(waiting) and is_in_place
            result.is_missing_here |= is_missing
            result.is_settled &= not waiting and (assessment.lacks_space or not is_missing)
        if view.local and (not view.is_arranged or members != view.members):
            waiting, is_final = self._tidy.arrange(topology, view, members, locations, is_in_place)
            result.temporary_bytes += sum(waiting)
            result.waits_for_stores |= (bool(waiting) or not is_final) and is_in_place
            result.is_settled &= is_final and not waiting


def _is_irregular(view: LocalView, me: Host) -> bool:
    """Return whether this node's blocks are not the planned ones on the planned disks, or may share a disk."""
    planned = [position for position, id in enumerate(view.members) if id == me.id]
    return view.local != planned or not view.is_arranged or max(1, me.free_disks) < min(me.disks, len(planned))


def absent_leaves(stripe: Stripe, locations: Locations) -> list[LiveBlock]:
    """Return the leaves of a lost stripe that have no copy in it."""
    if stripe.cut:
        return [LiveBlock(stripe.cut, 1, stripe.leaf_sizes[0], False)]
    leaves = zip(stripe.leaves, stripe.leaf_sizes, locations, strict=False)
    return [LiveBlock(leaf, 1, size, False) for leaf, size, copies in leaves if not copies]
