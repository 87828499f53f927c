"""Builds the report for EXPLAIN: where each block of a root is and should be, and what the root survives."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.content.stripes.block_exchange import Located
from p2pfs.content.stripes.rules.counts import StripeCounts, count_stripe, stripe_problems, survival_text, total_counts
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.survival import Location, Survival, survival_of, weakest
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.dag import WalkedBlock
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import worst_first
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.health.node_shortage import find_shortage
from p2pfs.node.pins.resolve_ref import ResolvedRef
from p2pfs.node.services import Services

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


class StripeSurvey:
    """The stripes below one root, a batch of blocks at a time."""

    def __init__(self, services: Services, coding: Coding | None) -> None:
        self._services = services
        self._coding = coding
        self._numbers: dict[tuple[Multihash, ...], int] = {}
        self.counts = StripeCounts()
        """The total of the stripes that `describe` has seen."""
        self.unresponsive: set[str] = set()
        if coding is not None and coding.map is not None and not services.audit.is_current:
            services.stripes.preload(coding.map)

    def candidates(self, leaves: Sequence[Multihash]) -> dict[Multihash, list[Stripe]]:
        """Return the stripes of those leaves that have any. Those of a new pin are not live yet, but count too."""
        here, has_map = self._services.stripes.here, bool(self._coding and self._coding.map)
        if here.has_parity:
            self._services.stripes.loader.await_index()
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
        exchange = self._services.stripes.exchange
        members = {id for id, it in exchange.topology().hosts.items() if it.is_reachable} - self.unresponsive
        located = exchange.ask([(id, block) for id in members for block in blocks], "check", LOCATE_TIMEOUT_S)
        self.unresponsive |= located.unresponsive
        return located

    def assess(self, stripes: Collection[Stripe], located: Located) -> dict[Stripe, FoundStripe]:
        """Judge stripes as the audit does."""
        topology = self._services.stripes.exchange.topology()
        is_certain = not self.unresponsive and not self._services.cluster.dead_members()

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

    def describe(self, found: FoundStripe, located: Located) -> dict[str, Any]:
        """Return the `stripe` field of a leaf's row."""
        stripe, name_of = found.stripe, self._services.cluster.name_of
        kind = "piece" if stripe.cut else "leaf"
        blocks = [
            {
                "cid": str(CID(RAW, block)), "kind": kind if position < stripe.needed else "parity", "bytes": size,
                "owner": name_of(found.owners[position]) if found.owners else None,
                "copies": self.describe_copies(located.copies[block]),
            }
            for position, (block, size) in enumerate(zip(stripe.blocks, stripe.sizes, strict=True))
        ]
        return {
            "number": self._count(found), "code": str(stripe.policy), "survives": found.survival._asdict(),
            "blocks": blocks,
        }

    def describe_copies(self, copies: Collection[Location]) -> list[dict[str, str]]:
        """Return the node and the disk of each copy. The disk is empty on a node that has only one."""
        names = sorted((self._services.cluster.name_of(it.member), self._paths.get(it, "")) for it in copies)
        return [{"node": node, "disk": disk} for node, disk in names]

    @functools.cached_property
    def _paths(self) -> dict[Location, str]:
        disks = self._services.disk_reports.of_cluster()
        several = {id for id, count in Counter(it.node_id for it in disks).items() if count > 1}
        return {Location(it.node_id, it.id): it.path for it in disks if it.node_id in several}


class Protection(NamedTuple):
    """What the pins or the object that a REF leads through ask for."""

    replicas: int
    """The replicas of a block that no stripe protects."""
    leaf_replicas: int
    """The replicas that a leaf needs even if it is in a stripe."""
    coding: Coding | None


def protection_of(services: Services, resolved: ResolvedRef, root_pins: Sequence[Pin]) -> Protection:
    """Combine the policies of a REF, of the other pins of its CID, and of the root that its path starts at."""
    catalog, default = services.replicated_catalog, services.config.cluster.replicas
    pins = [*filter(None, [resolved.pin]), *root_pins]
    if resolved.path:
        pins += catalog.run(catalog.catalog.find_cid, resolved.trail[0])
    policies = [(pin.replicas, pin.coding) for pin in pins]
    if resolved.row_key is not None:
        policies.insert(0, (resolved.coding.policy.replicas if resolved.coding else default, resolved.coding))
    return Protection(
        max((replicas for replicas, _ in policies), default=default),
        max((replicas for replicas, coding in policies if not (coding and coding.policy.is_coded)), default=0),
        next((coding for _, coding in policies if coding), None),
    )


class ExplainReport:
    """Produces the EXPLAIN output for one root: first the rows, then their totals."""

    def __init__(self, services: Services, root: CID, protection: Protection) -> None:
        self._services = services
        self._root = root
        self._protection = protection
        self._survey = StripeSurvey(services, protection.coding)
        self._topology = services.stripes.exchange.topology()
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
        self._target = max(1, min(protection.replicas, sum(not it.drains for it in services.cluster.members())))

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield one row for each distinct block, depth first."""
        nodes = self._services.reader.walk(self._root)
        while batch := list(itertools.islice(nodes, BATCH_SIZE)):
            yield from self._batch(batch)

    def _batch(self, nodes: list[WalkedBlock]) -> Iterator[dict[str, Any]]:
        survey = self._survey
        candidates = survey.candidates([node.cid.multihash for node in nodes if not node.is_branch])
        if not candidates and self._protection.coding is None:
            holder_sets, unresponsive = self._services.fetcher.holders([node.cid for node in nodes])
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
            yield self._row(node, {it.member for it in copies}, found) | {
                "copies": survey.describe_copies(copies), "stripe": found and survey.describe(found, located),
            }

    def _rank(self, found: FoundStripe) -> tuple[int, bool]:
        coding = self._protection.coding
        return -found.shortfall, coding is not None and found.stripe.policy == coding.policy

    def _row(self, node: WalkedBlock, holders: set[str], found: FoundStripe | None) -> dict[str, Any]:
        cluster = self._services.cluster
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
        return {
            "cid": str(node.cid), "kind": "branch" if node.is_branch else "leaf", "bytes": node.size,
            "owners": [cluster.name_of(id) for id in owners],
            "holders": sorted(cluster.name_of(id) for id in holders), "missing": missing,
        }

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

    def _measurements(self) -> dict[str, Any]:
        """Return what the root survives and the space it takes, if the disks of all its blocks were asked for."""
        if self._survival is None or self._located_blocks < self._blocks:
            return {}
        return {"survives": self._survival._asdict(), "stored_bytes": round(self._stored_bytes)}

    def result(self) -> dict[str, Any]:
        """Return the totals. Call this after consuming `rows`."""
        cluster, coding, stripes = self._services.cluster, self._protection.coding, self._survey.counts
        unreachable = sorted([*(it.name for it in cluster.dead_members()), *map(cluster.name_of, self._unresponsive)])
        return {
            "cid": str(self._root), "blocks": self._blocks, "bytes": self._bytes, "wanted": self._target,
            "fewest": self._min_replicas or 0, "below_wanted": self._under_replicated, "lost": self._lost,
            "asked": cluster.size - len(unreachable), "unreachable": unreachable, "advice": self._advice(unreachable),
            **({"coding": str(coding)} if coding else {}),
            **({"stripes": encode(stripes)} if stripes.stripes else {}),
        } | self._measurements()

    def _advice(self, unreachable: list[str]) -> str:
        stripes = self._survey.counts
        is_weak = stripes.degraded or stripes.at_risk or stripes.unreachable or stripes.lost
        if is_weak and not self._lost:
            problem = worst_first(stripe_problems(stripes, unreachable, self._unreadable_disks()))[0]
            can_repair = stripes.left_bytes and not (stripes.unreachable or stripes.lost)
            return problem.text + ("; repair rebuilds the blocks (`p2pfs-cli status` says when)" if can_repair else "")
        if self._under_replicated:
            return self._replica_advice(unreachable)
        if self._survival is not None and self._measurements():
            return survival_text(self._survival)
        if replicas := self._services.disk_reports.replicas():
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
        if shortage := find_shortage(self._services.cluster.members(), self._unresponsive, self._protection.replicas):
            return shortage.text
        return (
            f"some blocks have fewer than the required {self._target} replicas; {hint}wait for the audit to repair "
            "them (`p2pfs-cli status` says when)"
        )

    def _unreadable_disks(self) -> list[str]:
        return [it.title for it in self._services.disk_reports.of_cluster() if it.is_unreadable]
