"""Handles EXPLAIN: where each block of a root is and should be, and what the root survives."""

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.admin.status_verbs import EXPLAIN, BlockCopy, Explanation, PlacedBlock, Placement, StripePlacement
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.block_exchange import Located
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.decisions import assess, count_stripe, total_counts
from p2pfs.content.stripes.rules.survival import Location, survival_of, weakest
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.dag import WalkedBlock
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.problems import worst_first
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.health.node_shortage import find_shortage
from p2pfs.health.stripe_health import stripe_problems, survival_text
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.resolve_ref import RefProtection, Resolver
from p2pfs.pins.verbs import ByRef
from p2pfs.repair.audit.audit import Audit
from p2pfs.transfers.streams import send_rows

BATCH_SIZE = 512
LOCATE_TIMEOUT_S = 15.0


class FoundStripe(NamedTuple):
    """A stripe as it is now."""

    stripe: Stripe
    owners: list[str]
    survival: Survival
    counts: StripeCounts
    parity_bytes: int
    """The size of the copies of its parity blocks and pieces."""

    @property
    def shortfall(self) -> int:
        """How many more losses it should survive."""
        counts = self.counts
        is_weak = counts.degraded or counts.at_risk or counts.unreachable or counts.lost
        return max(1, self.stripe.policy.parity - self.survival.disks) if is_weak else 0


@dataclass
class Explainer:
    """Finds the blocks of a root on all members."""

    config: Callable[[], Config]
    cluster: Cluster
    fetcher: Fetcher
    stripes: StripeStore
    reader: Reader
    resolver: Resolver
    audit: Audit
    disk_reports: DiskReports
    catalog: ReplicatedCatalog

    @handles(EXPLAIN)
    def explain(self, session: Session, request: ByRef) -> Explanation:
        """List each block with the nodes that should hold it and those that do."""
        resolved = self.resolver.find_to_read(request.ref)
        root_pins = self.catalog.run(self.catalog.catalog.some_pins_of, resolved.cid)
        summary = ExplainReport(self, resolved.cid, self.resolver.protection_of(resolved, root_pins))
        send_rows(session, summary.rows())
        return summary.result()


class StripeSurvey:
    """The stripes below one root, a batch of blocks at a time."""

    def __init__(self, explainer: Explainer, coding: Coding | None) -> None:
        self._explainer = explainer
        self._coding = coding
        self._numbers: dict[tuple[Multihash, ...], int] = {}
        self.counts = StripeCounts()
        """The total of the stripes that `describe` has seen."""
        self.unresponsive: set[str] = set()
        if coding is not None and coding.map is not None and not explainer.audit.is_current:
            explainer.stripes.preload(coding.map)

    def candidates(self, leaves: Sequence[Multihash]) -> dict[Multihash, list[Stripe]]:
        """Return the stripes of those leaves that have any. Those of a new pin are not live yet, but count too."""
        here, has_map = self._explainer.stripes.here, bool(self._coding and self._coding.map)
        if here.has_parity:
            self._explainer.stripes.loader.await_index()
        if not here.index.is_used:
            return {}
        try:
            found = here.local.run(lambda: [here.index.containing(leaf) for leaf in leaves])
        except StripeIndexLost:
            raise errors.Unready("the stripes are being indexed again; try again in a moment") from None
        stripes = ([it.stripe for it in row if it.is_live] or [it.stripe for it in row if has_map] for row in found)
        return {leaf: row for leaf, row in zip(leaves, stripes, strict=True) if row}

    def locate(self, blocks: Collection[Multihash]) -> Located:
        """Ask every member that still responds on which disks it has these blocks."""
        exchange = self._explainer.stripes.exchange
        members = {id for id, it in exchange.topology().hosts.items() if it.is_reachable} - self.unresponsive
        located = exchange.ask([(id, block) for id in members for block in blocks], "check", LOCATE_TIMEOUT_S)
        self.unresponsive |= located.unresponsive
        return located

    def assess(self, stripes: Collection[Stripe], located: Located) -> dict[Stripe, FoundStripe]:
        """Judge stripes as the audit does."""
        topology = self._explainer.stripes.exchange.topology()
        is_certain = not self.unresponsive and not self._explainer.cluster.dead_members()

        def judge(stripe: Stripe) -> FoundStripe:
            locations = located.of(stripe)
            state = assess(topology, stripe, locations)
            parity_bytes = sum(map(len, locations[stripe.needed :])) * stripe.sizes[-1]
            if stripe.cut:
                parity_bytes += sum(len(it) * size for it, size in zip(locations, stripe.data_sizes, strict=False))
            counts = count_stripe(stripe, state, is_certain)
            return FoundStripe(stripe, state.members, state.survival, counts, parity_bytes)

        return {stripe: judge(stripe) for stripe in stripes}

    def _count(self, found: FoundStripe) -> int:
        """Add a stripe to `counts` unless it is already there, and return its number."""
        key = found.stripe.blocks[found.stripe.needed :]
        if key not in self._numbers:
            self._numbers[key] = len(self._numbers) + 1
            self.counts = total_counts([self.counts, found.counts])
        return self._numbers[key]

    def describe(self, found: FoundStripe, located: Located) -> StripePlacement:
        """Return the `stripe` field of a leaf's row."""
        stripe, name_of = found.stripe, self._explainer.cluster.name_of
        kind = "piece" if stripe.cut else "leaf"
        blocks = [
            PlacedBlock(
                CID(RAW, block), kind if position < stripe.needed else "parity", size,
                name_of(found.owners[position]) if found.owners else None, self.describe_copies(located.copies[block]),
            )
            for position, (block, size) in enumerate(zip(stripe.blocks, stripe.sizes, strict=True))
        ]
        return StripePlacement(self._count(found), str(stripe.policy), found.survival, blocks)

    def describe_copies(self, copies: Collection[Location]) -> list[BlockCopy]:
        """Return the node and the disk of each copy. The disk is empty on a node that has only one."""
        return sorted(BlockCopy(self._explainer.cluster.name_of(it.member), self._paths.get(it, "")) for it in copies)

    @functools.cached_property
    def _paths(self) -> dict[Location, str]:
        disks = self._explainer.disk_reports.of_cluster()
        several = {id for id, count in Counter(it.node_id for it in disks).items() if count > 1}
        return {Location(it.node_id, it.id): it.path for it in disks if it.node_id in several}


class ExplainReport:
    """Produces the EXPLAIN output for one root: first the rows, then their totals."""

    def __init__(self, explainer: Explainer, root: CID, protection: RefProtection) -> None:
        self._explainer = explainer
        self._root = root
        self._protection = protection
        self._survey = StripeSurvey(explainer, protection.coding)
        self._topology = explainer.stripes.exchange.topology()
        self._blocks = 0
        self._bytes = 0
        self._min_replicas: int | None = None
        self._under_replicated = 0
        self._lost = 0
        self._unresponsive = self._survey.unresponsive
        self._survival: Survival | None = None
        self._located_blocks = 0
        self._stored_bytes = 0.0
        # Dead members count until they are forgotten, as in the audit's counts.
        self._target = max(1, min(protection.replicas, sum(not it.drains for it in explainer.cluster.members())))

    def rows(self) -> Iterator[Placement]:
        """Yield one row for each distinct block, depth first."""
        nodes = self._explainer.reader.walk(self._root)
        while batch := list(itertools.islice(nodes, BATCH_SIZE)):
            yield from self._batch(batch)

    def _batch(self, nodes: list[WalkedBlock]) -> Iterator[Placement]:
        survey = self._survey
        candidates = survey.candidates([node.cid.multihash for node in nodes if not node.is_branch])
        if not candidates and self._protection.coding is None:
            holder_sets, unresponsive = self._explainer.fetcher.holders([node.cid for node in nodes])
            self._unresponsive.update(unresponsive)
            yield from (self._row(node, holders, None) for node, holders in zip(nodes, holder_sets, strict=True))
            return
        stripes = {it for row in candidates.values() for it in row}
        located = survey.locate({node.cid.multihash for node in nodes}.union(*(it.blocks for it in stripes)))
        assessed = survey.assess(stripes, located)
        for node in nodes:
            copies = located.copies[node.cid.multihash]
            found = max(map(assessed.__getitem__, candidates.get(node.cid.multihash, ())), key=self._rank, default=None)
            self._measure(node, copies, found)
            yield self._row(node, {it.member for it in copies}, found)._replace(
                copies=survey.describe_copies(copies), stripe=survey.describe(found, located) if found else None
            )

    def _rank(self, found: FoundStripe) -> tuple[int, bool]:
        coding = self._protection.coding
        return -found.shortfall, coding is not None and found.stripe.policy == coding.policy

    def _row(self, node: WalkedBlock, holders: set[str], found: FoundStripe | None) -> Placement:
        cluster = self._explainer.cluster
        owners, replicas = list(cluster.order(node.cid.shard)[: self._target]), len(holders)
        if found is not None and found.survival.disks >= 0:
            if self._protection.leaf_replicas:
                replicas = max(1, replicas)  # it can be rebuilt
            else:
                placed = zip(found.stripe.blocks, found.owners, strict=False)
                owners = [id for block, id in placed if block == node.cid.multihash]
                replicas = max(1, replicas, self._target - found.shortfall)
        missing = max(0, self._target - replicas)
        self._blocks += 1
        self._bytes += node.size
        self._min_replicas = replicas if self._min_replicas is None else min(self._min_replicas, replicas)
        self._under_replicated += missing > 0
        self._lost += not replicas
        return Placement(
            node.cid, "branch" if node.is_branch else "leaf", node.size, list(map(cluster.name_of, owners)),
            sorted(map(cluster.name_of, holders)), missing,
        )

    def _measure(self, node: WalkedBlock, copies: Collection[Location], found: FoundStripe | None) -> None:
        """Add what a block survives, and the space that its copies and its share of the parity take."""
        policy = Redundancy.of_replicas(max(1, len(copies)))
        survival = survival_of(self._topology, policy, [set(copies), *[set()] * policy.parity])
        self._stored_bytes += len(copies) * node.size
        if found is not None:
            survival = Survival(*map(max, survival, found.survival))
            self._stored_bytes += node.size * found.parity_bytes / found.counts.content_bytes
        self._survival = weakest([survival, self._survival or survival])
        self._located_blocks += 1

    @property
    def _whole_survival(self) -> Survival | None:
        """What the root survives, if the disks of all its blocks were asked for."""
        return None if self._located_blocks < self._blocks else self._survival

    def result(self) -> Explanation:
        """Return the totals. Call this after consuming `rows`."""
        cluster, coding, stripes = self._explainer.cluster, self._protection.coding, self._survey.counts
        unreachable = sorted([*(it.name for it in cluster.dead_members()), *map(cluster.name_of, self._unresponsive)])
        return Explanation(
            self._root, self._blocks, self._bytes, wanted=self._target, fewest=self._min_replicas or 0,
            below_wanted=self._under_replicated, lost=self._lost, asked=cluster.size - len(unreachable),
            unreachable=unreachable, advice=self._advice(unreachable), coding=str(coding) if coding else None,
            survives=self._whole_survival, stored_bytes=round(self._stored_bytes) if self._whole_survival else None,
            stripes=stripes if stripes.stripes else None,
        )

    def _advice(self, unreachable: list[str]) -> str:
        stripes = self._survey.counts
        is_weak = stripes.degraded or stripes.at_risk or stripes.unreachable or stripes.lost
        if is_weak and not self._lost:
            problem = worst_first(stripe_problems(stripes, unreachable, self._unreadable_disks()))[0]
            can_repair = stripes.left_bytes and not (stripes.unreachable or stripes.lost)
            return problem.text + ("; repair rebuilds the blocks (`p2pfs-cli status` says when)" if can_repair else "")
        if self._under_replicated:
            return self._replica_advice(unreachable)
        if survival := self._whole_survival:
            return survival_text(survival)
        if replicas := self._explainer.disk_reports.replicas():
            return (
                f"every block is on every node. These numbers count nodes: their disks hold up to {replicas} "
                "replicas, and `p2pfs-cli status` reports blocks on too few disks"
            )
        copies = "one copy" if self._target == 1 else f"{self._target} copies"
        return f"every block has the {copies} wanted" + (", or is in a stripe" if stripes.stripes else "")

    def _replica_advice(self, unreachable: list[str]) -> str:
        hint = f"bring back {', '.join(unreachable)}, or " if unreachable else ""
        if self._lost:
            if disks := self._unreadable_disks():
                return (
                    f"some blocks are on no available disk; bring back {', '.join([*unreachable, *disks])}; "
                    "failing that, store the file again"
                )
            return f"some blocks are on no member that answered; {hint}store the file again"
        if shortage := find_shortage(self._explainer.cluster.members(), self._unresponsive, self._protection.replicas):
            return shortage.text
        return (
            f"some blocks have fewer than the required {self._target} replicas; {hint}wait for the audit to repair "
            "them (`p2pfs-cli status` says when)"
        )

    def _unreadable_disks(self) -> list[str]:
        return [it.title for it in self._explainer.disk_reports.of_cluster() if it.is_unreadable]
