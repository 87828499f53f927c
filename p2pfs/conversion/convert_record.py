"""Gives the content of one pending record its new layout, and confirms it. This only adds blocks."""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import chain, islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import BATCH_SIZE
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import Host, Topology
from p2pfs.content.stripes.rules.survival import Location, policy_survival, writable_survival
from p2pfs.content.upload import Upload, Uploads
from p2pfs.conversion.converting_ingest import ConvertingIngest
from p2pfs.conversion.pending_records import PendingRecords
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.pieces import MIN_LEAF_BYTES
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.health.capacity import usable_bytes
from p2pfs.health.space import SpaceSurvey
from p2pfs.health.survey import HealthSurvey
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_schedule import SHORT_WALK_S

_UNREADABLE = errors.NotFound, errors.Unavailable, errors.Corrupt
# --- the budget ---------------------------------------------------------------------------------------
# Limits the space that conversions take before the old layout gives it back, so that stores go on meanwhile.

MAX_WAIT_S = 1800.0
"""Surplus copies that stay for longer than this are not waited for."""


class Demand(NamedTuple):
    """A kind of conversion."""

    policy: Redundancy
    has_old_parity: bool
    """Whether it replaces stripes, whose parity is garbage and comes back only after `gc_grace`."""


@dataclass
class Converter:
    """Writes and confirms new layouts."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    anti_entropy: AntiEntropy
    ledger: ReplicatedLedger
    fetcher: Fetcher
    stripes: StripeStore
    conversions: PendingRecords
    uploads: Uploads
    reader: Reader
    audit: Audit
    policies: Policies
    space: SpaceSurvey
    health: HealthSurvey

    def convert_content(
        self, pin: Pin, budget: ConversionBudget, until_commit: contextlib.ExitStack
    ) -> Protection:
        """Return the fields with which the record may drop its old layout. Raises P2pfsError with the reason to wait.

        If the budget was too small, they are still pending, and let go of the old layout only where there is a new one.
        The uploads stay open until the caller closes `until_commit`.
        """
        old, policy = Protection.of(pin), Protection.of(pin).policy
        new = Protection(policy.replicas)
        if policy.is_coded:
            new = self._write_stripes(pin, policy, budget, until_commit)
        if new.is_pending:
            return new
        # This upload writes nothing. While it is open, the replicas that are confirmed below do not count as surplus.
        upload = until_commit.enter_context(self.uploads.open_upload(policy, has_stripes=False))
        until_commit.enter_context(upload.committing())
        unstriped = self._striped_leaves(pin.cid, old.map)
        for stripes in self._stripes(new.map):
            unstriped.difference_update(leaf for it in stripes for leaf in it.leaves)
        if unstriped:  # a reused stripe also has leaves of other content
            # Among stripes, single leaves get no more copies on one node than the cluster's setting gives them.
            on_disks = min(policy.replicas, self.config().cluster.replicas) if policy.is_coded else policy.replicas
            for mode in ("renew", "verify"):  # nothing is read while the audit is still making them
                leaves = (it.cid.multihash for it in self.reader.walk(pin.cid) if it.cid.multihash in unstriped)
                self._confirm_replicas(leaves, policy.replicas, on_disks, mode)
        return new

    def _write_stripes(
        self, pin: Pin, policy: Redundancy, budget: ConversionBudget, until_commit: contextlib.ExitStack
    ) -> Protection:
        down, old_map = [it.name for it in self.cluster.down_members()], Protection.of(pin).map
        if reason := why_not_now(self.stripes.exchange.topology(), policy, down):
            if not down:
                self.policies.require_capacity(policy)
                if self._has_other_code(old_map, policy):  # the last round may have filled a disk
                    reason += "; replaced parity frees its space after [storage] gc_grace"
            raise errors.TooFewNodes(reason)
        if self.cluster.is_undiscovered:
            raise errors.TooFewNodes("this node has met no other member yet")
        demand = Demand(policy, self._has_other_code(old_map, policy))
        budget_bytes = budget.take(demand)
        if old_map:
            self.stripes.preload(old_map)
        self.stripes.here.record_parity()
        ingest = ConvertingIngest(
            self.stripes, policy, budget_bytes, lambda: chain.from_iterable(self._stripes(old_map)),
            self.audit.pace.throttle, **self.uploads.ingest_arguments(policy),
        )
        try:
            upload = until_commit.enter_context(Upload(self.uploads, policy, ingest))
            with contextlib.suppress(*_UNREADABLE):  # the leaves of a lost map are coded again
                ingest.resume()
            earlier = set(ingest.leaves)
            upload.include(pin.cid)
            until_commit.enter_context(upload.committing())
        finally:
            budget.give_back(demand, ingest.budget_bytes)
        assert ingest.coding is not None
        if ingest.is_pending and (not ingest.leaves or ingest.coding.map == old_map):
            raise errors.TooFewNodes("no further stripe could be written; see `p2pfs-cli df`")
        for stripes in self._stripes(ingest.coding.map):
            self._confirm_stripes([it for it in stripes if ingest.leaves.issuperset(it.leaves)], earlier)
        return Protection(min(pin.replicas, policy.replicas) if ingest.is_pending else policy.replicas, ingest.coding)

    def _has_other_code(self, old_map: CID | None, policy: Redundancy) -> bool:
        with contextlib.suppress(*_UNREADABLE):  # the leaves of a lost map have replicas
            return any(it.policy != policy for stripes in self._stripes(old_map) for it in stripes)
        return False

    def _striped_leaves(self, root: CID, old_map: CID | None) -> set[Multihash]:
        """Return the leaves that may depend on a map's stripes. If it is lost, any leaf may."""
        try:
            return {leaf for stripes in self._stripes(old_map) for it in stripes for leaf in it.leaves}
        except _UNREADABLE:
            return {it.cid.multihash for it in self.reader.walk(root) if it.cid.is_leaf and it.size > MIN_LEAF_BYTES}

    def _stripes(self, root: CID | None) -> Iterator[list[Stripe]]:
        return (list(it.stripes) for _, it in stripe_map.walk(self.fetcher.branch, [root] if root else []))

    def _confirm_stripes(self, stripes: list[Stripe], earlier: set[Multihash]) -> None:
        """Renew the stripes, and read their parity unless an earlier round has coded their leaves."""
        exchange = self.stripes.exchange
        topology = exchange.topology()
        located = exchange.locate(topology, stripes, "renew")
        parity = {block for it in stripes if not earlier.issuperset(it.leaves) for block in it.blocks[it.needed :]}
        holders = {(it.member, block) for block in parity for it in located.copies.pop(block, ())}
        located.copies.update(exchange.ask(holders, "verify").copies)
        for stripe in stripes:
            assessment = assess(topology, stripe, locations := located.of(stripe))
            if not (
                all(locations) and assessment.survival.covers(assessment.planned._replace(disks=stripe.policy.parity))
            ):
                raise errors.TooFewNodes("some blocks of its new stripes are not confirmed")

    def _confirm_replicas(self, leaves: Iterable[Multihash], replicas: int, on_disks: int, mode: str) -> None:
        exchange, leaves = self.stripes.exchange, iter(leaves)
        while batch := list(islice(leaves, BATCH_SIZE)):
            topology, down = exchange.topology(), {it.id: it.name for it in self.cluster.down_members()}
            staying = [topology.hosts[it.id] for it in self.cluster.members() if it.is_staying]
            sound = [it.id for it in staying if it.is_reachable and it.id not in down]  # a failed disk may still answer
            located = exchange.ask([(id, leaf) for id in sound for leaf in batch], mode)
            for leaf in batch:
                if not has_replicas(topology, staying, shard_of(leaf), located.copies[leaf], replicas, on_disks):
                    advice = f"; bring back {', '.join(down.values())}" if down else ""
                    raise errors.TooFewNodes(f"the audit has not made all {replicas} replicas yet{advice}")


class ConversionBudget:
    """Grants half of the free space, to all coordinators together.

    A conversion from replicas frees more than it takes, so that half is measured again whenever they have gone.
    """

    def __init__(self, converter: Converter) -> None:
        self._converter = converter
        self._reserved: dict[Demand, tuple[int, float]] = {}
        """The bytes of content that must still fit, and when that was decided."""
        self._left: dict[Demand, int] = {}

    def reset(self) -> None:
        """Start afresh, because nothing is left to convert."""
        self._reserved.clear()

    def begin_pass(self) -> None:
        """Measure the free space again when it is next needed."""
        self._left.clear()

    def take(self, demand: Demand) -> int:
        """Return how many bytes of leaves may go into new stripes. Call `give_back` afterwards. Raises NoSpace."""
        if demand not in self._left:
            self._left[demand] = self._measure(demand)
        if self._left[demand] > 0:
            return self._left[demand]
        if demand.has_old_parity:
            raise errors.NoSpace(
                "it leaves the rest of the free space to stores; add space, or wait until the old parity is collected "
                "after [storage] gc_grace"
            )
        raise errors.NoSpace("the surplus copies of what is converted have yet to be dropped")

    def give_back(self, demand: Demand, left_bytes: int) -> None:
        """Record what a conversion has not used."""
        self._left[demand] = left_bytes

    def _measure(self, demand: Demand) -> int:
        converter, now = self._converter, time.monotonic()
        reports = converter.health.all_reports()
        nodes = converter.space.node_spaces([disk for it in reports for disk in it.disks])
        layout = converter.space.coded_layout(demand.policy)
        fits = converter.local.run(usable_bytes, nodes, layout) if layout else 0
        # A member that is not current may not have counted its surplus copies yet.
        is_freeing = any(it.temporary_bytes or not it.is_current for it in reports)
        is_freeing |= converter.audit.backlog.schedule.may_free_replicas
        reserved, since = self._reserved.setdefault(demand, (fits // 2, now))
        if not demand.has_old_parity and (not is_freeing or now > since + MAX_WAIT_S):
            reserved, _ = self._reserved[demand] = fits // 2, now
        # A round that adds little would renew the surplus copies, and so keep them from being dropped.
        if fits - reserved < fits // 4:
            converter.audit.count_removals(SHORT_WALK_S)  # only a walk finds the replicas that are no longer needed
            return 0
        return max(1, (fits - reserved) // min(len(reports), max(1, converter.conversions.backlog.pending)))


# --- rules ---------------------------------------------------------------------------------------------
# The rules for changing the redundancy policy of stored content, with no less safety in between.
#
# See docs/internals/PARITY.md.

def why_not_now(topology: Topology, policy: Redundancy, down: Sequence[str]) -> str:
    """Return why stripes written now would survive less than the policy promises, or an empty string.

    `down` names the dead members. The placement may already exclude them, and would then be content with too little.
    """
    planned = policy_survival(topology, policy)._replace(disks=policy.parity)
    required = planned._replace(nodes=policy.parity) if down else planned
    if writable_survival(topology, policy).covers(required):
        return ""
    remedy = f"bring back or forget {', '.join(down)}" if down else "replace failed disks, or free some space"
    return f"too few nodes and disks can take blocks for parity {policy}; {remedy}"


def has_replicas(
    topology: Topology, members: Sequence[Host], shard: int, copies: Set[Location], replicas: int, on_disks: int
) -> bool:
    """Return whether a block is on as many nodes as `replicas` asks for, and on as many disks as `on_disks` does.

    `members` are those that are to hold blocks, including dead ones. They limit both numbers.
    """
    owners = topology.owners(shard)[:on_disks]
    all_disks = [it.all_disks for it in owners]
    disks = sum(min(it.disks, copies_on_member(on_disks, all_disks, rank)) for rank, it in enumerate(owners))
    return len({it.member for it in copies}) >= max(1, min(replicas, len(members))) and len(copies) >= disks
