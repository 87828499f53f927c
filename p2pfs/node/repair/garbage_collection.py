"""Garbage collection: deletes blocks that no pin references, after checking that it is safe.

A block is deleted if it was not written or renewed for `gc_grace`, a walk of all pins did not reach it, and it is still
not live after a catalog sync with every member. docs/COPIES.md explains why this is safe.
"""

from __future__ import annotations

import collections
import logging
from collections.abc import Callable

from p2pfs import errors, metrics
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.protocol import wire
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import Peer
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.repair.resync_queue import NOTHING, Amount, part_of
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store import age_clock
from p2pfs.store.blocks.base import Seen
from p2pfs.store.blocks.live_set import Inventory
from p2pfs.store.meta.catalog import ANEW

log = logging.getLogger(__name__)

MAX_BLOCKS_PER_PASS = 50_000
"""The most blocks that one pass collects. They stay in memory, about 10 MB, until all safety checks have passed."""
LACKING = (
    "the catalog was reset while this node had blocks: put catalog.jsonl back and restart the node, or connect it to a "
    "member that has the pins"
)
CLOCK_S = 60.0
"""A member with a larger clock skew blocks garbage collection, because block ages cannot be trusted."""

Unwanted = list[tuple[Multihash, Seen]]


class GcResult:
    """The unreferenced blocks that a pass found."""

    def __init__(self, oldest_ns: int) -> None:
        """Blocks newer than `oldest_ns` are not collected yet."""
        self._oldest_ns = oldest_ns
        self.rows: Unwanted = []
        """The blocks to collect, up to MAX_BLOCKS_PER_PASS."""
        self.left = NOTHING
        """Blocks that are old enough but exceed that limit. They are left for the next pass."""
        self.young = NOTHING

    def add(self, unwanted: Unwanted) -> None:
        """Sort more unreferenced blocks into `rows`, `left` and `young`."""
        for block, seen in unwanted:
            if seen.token > self._oldest_ns:
                self.young = self.young.plus(1, seen.size)
            elif len(self.rows) < MAX_BLOCKS_PER_PASS:
                self.rows.append((block, seen))
            else:
                self.left = self.left.plus(1, seen.size)


class GarbageCollector:
    """Runs the safety checks, and deletes the unreferenced blocks that a pass found."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, anti_entropy: AntiEntropy, refresh: Callable[[], None] = lambda: None
    ) -> None:
        """`refresh` brings the local ledger up to date."""
        self._refresh = refresh
        self._local = local
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._replicated_catalog = anti_entropy.replicated_catalog
        self._past_ms = 0
        """Content removed before this time is no longer retained."""
        self._unconfirmed = ""
        """Why the last walk, or a later pass, had no confirmed time."""

    def begin_walk(self, grace_s: float) -> int:
        """Begin a walk. Returns the time, in milliseconds, since which removed content is retained."""
        self._unconfirmed = ""
        return self._cutoff_ns(grace_s) // 1_000_000

    def _cutoff_ns(self, grace_s: float) -> int:
        try:
            confirmed_ns = (self._replicated_catalog.clock.require_ms() + 1) * 1_000_000
        except errors.Unready as error:
            confirmed_ns, self._unconfirmed = age_clock.now_ns(), str(error)
        return min(age_clock.now_ns(), confirmed_ns) - int(grace_s * 1e9)

    def gc_result(self, grace_s: float) -> GcResult:
        """Return an empty result for a new pass, with the current age cutoff."""
        oldest_ns = self._cutoff_ns(grace_s)
        self._past_ms = max(0, oldest_ns // 1_000_000)
        return GcResult(oldest_ns)

    def obstacle(self) -> str:
        """Return why garbage collection is blocked now, or an empty string."""
        cluster = self._cluster
        if cluster.knows_nobody:
            return "no seed has been reached yet: the seeds may have pins that this node does not"
        if away := cluster.absent():
            names = ", ".join(member.name for member in away)
            return f"{names}: dead, and may have pins that this node does not; bring it back, or `p2pfs-cli forget` it"
        if unmet := cluster.membership.unmet():
            row, teller = unmet[0]
            more = f", and {len(unmet) - 1} more" if len(unmet) > 1 else ""
            place = ", ".join(row.addresses)
            says = f"{cluster.name_of(teller)} says that it is a member"
            return f"{row.name} at {place}{more}: {says}, and it cannot be reached"
        if cluster.membership.left_out:
            return (
                "there are more members than the list has room for; `p2pfs-cli forget` those that are gone, and restart"
            )
        if self._lacks_records() and not cluster.live_peers():
            return LACKING
        return self._unconfirmed

    def meet_all(self) -> str:
        """Sync catalogs and check clocks with every member. Returns why collection is blocked, or an empty string."""
        if missed := self._anti_entropy.compare_all(self._past_ms):
            reasons = ", ".join(f"{name} ({why})" for name, why in missed.items())
            return f"the catalog could not be compared with {reasons}"
        for peer in self._cluster.live_peers():
            if abs(peer.clock_ahead_s) > CLOCK_S:
                return f"the clock of {peer.member.name} is {peer.clock_ahead_s:+.0f} s off ours; set up NTP"
        try:
            self._refresh()
        except errors.P2pfsError as error:
            return f"cannot determine which blocks the buckets use: {error}"
        if self._lacks_records():
            if not any(_has_records(peer) for peer in self._cluster.live_peers()):
                return LACKING
            self._replicated_catalog.run(self._replicated_catalog.catalog.remember, ANEW, "no")
        return ""

    def _lacks_records(self) -> bool:
        return self._replicated_catalog.run(self._replicated_catalog.catalog.lacks_records)

    def drop(self, old: Unwanted, inventory: Inventory, is_dry: bool) -> Amount:
        """Delete the blocks that are still not in the live set and were not renewed. Returns the amount."""
        parts: dict[int, Unwanted] = collections.defaultdict(list)
        for block, seen in old:
            parts[part_of(block)].append((block, seen))
        total = Amount()
        for part, rows in parts.items():
            gone = self._local.run(_drop, self._local.store.discard, inventory, part, rows, is_dry)
            total = total.plus(gone.blocks, gone.bytes)
        if not is_dry:
            metrics.BLOCKS_COLLECTED.inc(total.blocks)
        return total


def _has_records(peer: Peer) -> bool:
    """Return whether the peer's catalog is complete, rather than restarted empty. If so, a sync completes ours."""
    try:
        answer = wire.parse_json(peer.call("probe", lambda it: it.request("HEALTH")), dict)
    except errors.P2pfsError as error:
        log.info("%s does not report whether its catalog is complete: %s", peer.member.name, error)
        return False
    return answer.get("lacks_records") is False


def _drop(
    discard: Callable[[Multihash, int], bool], inventory: Inventory, part: int, rows: Unwanted, is_dry: bool
) -> Amount:
    live = inventory.bucket(part)
    gone = [
        seen.size for block, seen in rows
        if block not in live and (is_dry or discard(block, seen.token))
    ]
    return Amount(len(gone), sum(gone))
