"""Finds the stripes of some blocks for EXPLAIN, and the node and disk of each of their blocks."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.redundancy import Coding
from p2pfs.core.stripes.counts import StripeCounts, count_stripe, total_counts
from p2pfs.core.stripes.decisions import assess
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Survival
from p2pfs.node.services import Services
from p2pfs.node.stripes.block_exchange import Located
from p2pfs.store.index.stripe_index import StripeIndexLost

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
