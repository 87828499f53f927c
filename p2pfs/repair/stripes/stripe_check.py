"""Checks a batch of stripes: finds their blocks, queues their repair, and moves this node's own blocks."""

import functools
import itertools
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

from p2pfs import green
from p2pfs.cluster.own_disks import PresentDisks, present_disks
from p2pfs.content.stripes.block_exchange import Located, StripeExchange
from p2pfs.content.stripes.rules.decisions import Assessment, assess, count_stripe, total_counts
from p2pfs.content.stripes.rules.placement import Host, Topology
from p2pfs.content.stripes.rules.survival import Location, Locations, survival_of, weakest
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.stripe_index import IndexedStripe
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.stripes.pack_follower import MANY_STRIPES, PackFollower
from p2pfs.repair.stripes.stripe_mover import LocalView, StripeMover
from p2pfs.repair.stripes.stripe_repair import Absences, StripeRepair, plan_repair

CONCURRENT_MOVES = 16


class StripeCheck:
    """Checks the stripes that `StripeAudit` finds due. It removes nothing itself."""

    def __init__(self, exchange: StripeExchange, backlog: Backlog, repair: StripeRepair, mover: StripeMover) -> None:
        self._exchange, self._here, self._cluster = exchange, exchange.here, exchange.cluster
        self._backlog = backlog
        self._repair = repair
        self._mover = mover
        self._follower = PackFollower(exchange.here)

    def run(self, topology: Topology, views: list[LocalView]) -> dict[Stripe, Result]:
        """Return the state of each stripe.

        Members are asked only about the live stripes that this node coordinates, or of which its own part is misplaced.
        """
        views = self._arrange_along_packs(topology, views)
        results = {view.stripe: Result(view.stripe.shard) for view in views}
        me, present = self._cluster.id, present_disks(self._cluster, self._here.disks)
        live = [view for view in views if view.is_live]
        coordinated = {view.stripe for view in live if topology.coordinator(view.stripe.shard) == me}
        misplaced = {view.stripe for view in live if _is_misplaced(view, topology.hosts[me])}
        located = self._locate(topology, {view.stripe: view.members for view in views}, coordinated, misplaced)
        away = self._cluster.away
        # A stripe counts as lost only if every member has answered. A silent one may have the missing blocks.
        is_certain = not located.unresponsive and all(host.is_reachable for host in topology.hosts.values())
        half_full, absences = self._exchange.half_full(), Absences.of(self._cluster)
        assessments = {
            stripe: assess(topology, stripe, located.of(stripe), half_full) for stripe in coordinated | misplaced
        }
        for stripe in coordinated:
            result, assessment, locations = results[stripe], assessments[stripe], located.of(stripe)
            result.counts = count_stripe(stripe, _excused(topology, stripe, assessment, locations, away), is_certain)
            result.has_stand_ins = any(locations[it] and assessment.members[it] in away for it in assessment.absent)
            if result.counts.lost:
                result.lost, result.lost_with = absent_leaves(stripe, locations), present
            if assessment.absent:
                plan = plan_repair(topology, stripe, locations, absences, located.unresponsive, half_full)
                if plan.transfers:
                    self._repair.add(stripe, assessment.survival.disks)
            result.is_stable = _is_stable(topology, assessment, have_all_answered=not located.unresponsive)
        for view in views:
            result, locations = results[view.stripe], located.of(view.stripe)
            self._move_own_blocks(topology, view, assessments.get(view.stripe), locations, result)
        return results

    def _arrange_along_packs(self, topology: Topology, views: list[LocalView]) -> list[LocalView]:
        """If many stripes are on the wrong disks, move them and their neighbours in order. Returns the new views."""
        def look(stripes: Iterable[IndexedStripe]) -> list[LocalView]:
            return here.local.run(lambda: [self._mover.view(topology, it) for it in stripes])

        def may_go_on() -> bool:  # moves that run at once could overfill a disk
            return not here.disks.is_short and (topology, disks) == (self._exchange.topology(), here.disks.topology())

        def arrange_window(window: list[IndexedStripe]) -> int:
            due = [it for it in look(window) if not it.is_arranged]
            batches = itertools.batched(due, CONCURRENT_MOVES)
            return sum(self._arrange_together(topology, it) for it in batches if may_go_on())

        here, disks = self._here, self._here.disks.topology()
        seeds = [IndexedStripe(it.stripe, it.is_live) for it in views if it.is_live and not it.is_arranged]
        if len(seeds) < MANY_STRIPES or not may_go_on():
            return views
        for seed in seeds:
            if may_go_on() and not look([seed])[0].is_arranged:
                self._follower.follow(seed.stripe, arrange_window)
        moved = {it.stripe: it for it in look(seeds)}
        return [moved.get(it.stripe, it) for it in views]

    def _arrange_together(self, topology: Topology, views: Sequence[LocalView]) -> int:
        """Arrange stripes at once, so that they share syncs. Returns of how many a block has come or gone."""
        def arrange(view: LocalView) -> None:
            assessment = assess(topology, view.stripe, locations := before.of(view.stripe))
            self._mover.arrange(topology, view, assessment.members, locations, not assessment.absent)

        stripes = [it.stripe for it in views]
        self._here.local.run(self._here.index.baseline.invalidate, {it.shard for it in stripes})
        before = self._exchange.locate(topology, stripes, "index")
        green.run_all("arrange", [functools.partial(arrange, it) for it in views])
        after = self._exchange.locate(topology, stripes, "index")
        return sum(before.of(it) != after.of(it) for it in stripes)

    def _locate(
        self, topology: Topology, members: Mapping[Stripe, list[str]], coordinated: set[Stripe], misplaced: set[Stripe]
    ) -> Located:
        """Find the blocks of both kinds of stripes. `members` has the planned member of each block.

        A member answers from its block index without reading its disks, but after a crash that index may list a file
        that is gone, or lack one. So the files are looked up of the stripes that seem to need work. If those are many,
        the indexes are not the cause, and each lookup would take a seek from the repair. Then only the stripes that
        seem lost are looked up. The remover always confirms the copies that it counts on.
        """
        def is_as_planned(stripe: Stripe) -> bool:
            """Each block is listed once, by its member, unless that is away."""
            holders = [[location.member for location in copies] for copies in listed.of(stripe)]
            expected = [[id] if topology.hosts[id].is_reachable else [] for id in members[stripe]]
            return holders == expected

        if self._backlog.checks_files:
            return self._exchange.locate(topology, coordinated | misplaced)
        listed = self._exchange.locate(topology, coordinated | misplaced, "index")
        suspect = misplaced | {stripe for stripe in coordinated if not is_as_planned(stripe)}
        if len(suspect) >= MANY_STRIPES:
            suspect = {it for it in suspect if sum(map(bool, listed.of(it))) < it.needed}
        suspect_blocks = {block for stripe in suspect for block in stripe.blocks}
        # What the indexes say of those is dropped, so another stripe with such a block has to ask its own members.
        sharing = {stripe for stripe in coordinated | misplaced if not suspect_blocks.isdisjoint(stripe.blocks)}
        found = self._exchange.locate(topology, suspect | sharing)
        for block in listed.copies.keys() - suspect_blocks:
            found.copies[block] |= listed.copies[block]
        return found._replace(unresponsive=found.unresponsive | listed.unresponsive)

    def _move_own_blocks(
        self, topology: Topology, view: LocalView, assessment: Assessment | None, locations: Locations,
        result: Result,
    ) -> None:
        """Hand over and spread this node's blocks, and note in `result` what has to wait.

        `assessment` is None if no member was asked about the stripe. No block leaves the node then.
        """
        me, members = self._cluster.id, assessment.members if assessment else view.members
        is_in_place = assessment is None or not assessment.absent
        result.has_moved = not view.is_arranged or bool(view.belonging_elsewhere(me, view.members))
        if assessment is not None:
            is_missing = any(members[position] == me for position in assessment.absent)
            waiting_sizes = self._mover.hand_over(view, members, locations)
            # Otherwise a copy that comes back would give its shard the expected checksum again, and stay unnoticed.
            self._backlog.unexpected.update(map(shard_of, view.belonging_elsewhere(me, members)))
            result.surplus_blocks += len(waiting_sizes)
            result.surplus_bytes += sum(waiting_sizes)
            if is_in_place:  # otherwise they wait for the repair, and not for the horizon
                result.temporary_bytes += sum(waiting_sizes)
                result.waits_for_stores |= bool(waiting_sizes)
            result.is_missing_here |= is_missing
            awaits_return = not is_in_place and self._cluster.away.issuperset(members[it] for it in assessment.absent)
            result.is_stable &= (awaits_return or not waiting_sizes) and (assessment.lacks_space or not is_missing)
        if view.local and (not view.is_arranged or members != view.members):
            waiting_sizes, is_final = self._mover.arrange(topology, view, members, locations, is_in_place)
            result.temporary_bytes += sum(waiting_sizes)
            result.waits_for_stores |= (bool(waiting_sizes) or not is_final) and is_in_place
            result.is_stable &= is_final and not waiting_sizes


def _excused(
    topology: Topology, stripe: Stripe, assessment: Assessment, locations: Locations, away: Set[str]
) -> Assessment:
    """Count a readable stripe as in place if it lacks only the blocks of members that are away."""
    members, absent = assessment.members, assessment.absent
    if not absent or assessment.survival.disks < 0 or not away >= {members[it] for it in absent}:
        return assessment
    presumed = [{Location(members[it], str(it))} if it in absent else copies for it, copies in enumerate(locations)]
    survival = weakest([survival_of(topology, stripe.policy, presumed), assessment.planned])
    return assessment._replace(survival=survival, absent=[])


def _is_misplaced(view: LocalView, me: Host) -> bool:
    """Return whether this node's blocks are not the planned ones on the planned disks, or may share a disk."""
    planned = [position for position, id in enumerate(view.members) if id == me.id]
    lacks_free_disks = max(1, me.free_disks) < min(me.disks, len(planned))
    return view.local != planned or not view.is_arranged or lacks_free_disks


def _is_stable(topology: Topology, assessment: Assessment, have_all_answered: bool) -> bool:
    """Return whether a stripe is in place, or waits only for space or for members that are away.

    It needs no timer then: a new disk, space on a full one, or a member's return makes the audit check all shards.
    """
    if not assessment.absent:
        return assessment.survival.covers(assessment.planned)
    are_away = not any(topology.hosts[assessment.members[position]].is_reachable for position in assessment.absent)
    return have_all_answered and (assessment.lacks_space or are_away)


def absent_leaves(stripe: Stripe, locations: Locations) -> list[LiveBlock]:
    """Return the leaves of a lost stripe that have no copy in it."""
    if stripe.cut:
        return [LiveBlock(stripe.cut, 1, stripe.leaf_sizes[0], False)]
    leaves = zip(stripe.leaves, stripe.leaf_sizes, locations, strict=False)
    return [LiveBlock(leaf, 1, size, False) for leaf, size, copies in leaves if not copies]


# --- results -------------------------------------------------------------------------------------------
# What the audit of stripes has found, for one stripe or as the sum for a shard.

MAX_LOST = 12
"""Lost leaves remembered per shard, to find the affected pins. All lost stripes are counted."""
MAX_OPEN = 32
_NONE = StripeCounts()


@dataclass(slots=True)
class Result:
    """The state of some stripes of one shard."""

    shard: int
    counts: StripeCounts = _NONE
    lost: list[LiveBlock] = field(default_factory=list)
    surplus_blocks: int = 0
    surplus_bytes: int = 0
    temporary_bytes: int = 0
    waits_for_stores: bool = False
    is_missing_here: bool = False
    has_stand_ins: bool = False
    """Whether a block waits elsewhere for a member that is away. Its return must find the stripe open."""
    is_stable: bool = True
    """Whether it stays as it is until a member or a disk changes."""
    has_moved: bool = False
    """Whether the check may have moved or removed local blocks."""
    lost_with: PresentDisks | None = None
    """If stripes are lost, the disks that were there when they were counted."""
    sound: StripeCounts = _NONE
    """In a sum, the counts of the stripes that are in order."""
    open: tuple[bytes, ...] | None = ()
    """The ids of the others, or None if they are more than MAX_OPEN."""

    @property
    def is_in_order(self) -> bool:
        """Whether there is nothing to do or to report."""
        counts = self.counts
        is_short = counts.degraded or counts.at_risk or counts.unreachable or counts.lost or counts.left_bytes
        is_misplaced = self.is_missing_here or self.has_stand_ins or self.surplus_blocks
        return self.is_stable and not is_misplaced and not is_short

    def add(self, id: bytes, one: Result) -> None:
        """Add the result of one stripe."""
        self.has_moved |= one.has_moved
        if one.counts is not _NONE:
            self.counts = total_counts([self.counts, one.counts])
        if one.is_in_order:
            self.sound = self.counts if self.open == () else total_counts([self.sound, one.counts])
            return
        self.open = None if self.open is None or len(self.open) >= MAX_OPEN else (*self.open, id)
        if one.lost and len(self.lost) < MAX_LOST:
            self.lost, self.lost_with = self.lost + one.lost, self.lost_with or one.lost_with
        self.surplus_blocks += one.surplus_blocks
        self.surplus_bytes += one.surplus_bytes
        self.temporary_bytes += one.temporary_bytes
        self.waits_for_stores |= one.waits_for_stores
        self.is_missing_here |= one.is_missing_here
        self.has_stand_ins |= one.has_stand_ins
        self.is_stable &= one.is_stable

    def encode(self) -> list[Any]:
        """Return the form in which the stripes that are in order are saved."""
        return [*self.sound[:3], *(self.sound.survival or ())]

    @classmethod
    def decode(cls, shard: int, row: list[Any]) -> Result:
        """The reverse of `encode`."""
        counts = StripeCounts(row[0], row[1], row[2], survival=Survival(*row[3:]) if row[3:] else None)
        return cls(shard, counts, sound=counts)
