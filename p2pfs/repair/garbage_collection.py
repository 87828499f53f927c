"""Garbage collection: finds the blocks that no pin references, and checks that this node knows of all pins.

A block is deleted if it was not written or renewed for `gc_grace`, no running write may rely on it, a walk of all pins
did not reach it, and it is still not live after a catalog sync with the members (docs/internals/REMOVAL.md).
"""

import logging
from collections.abc import Callable

from p2pfs import errors
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.disks import age_clock
from p2pfs.disks.blocks.store_interface import BlockStore
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.repair import trash
from p2pfs.repair.audit.compare_shard import LiveBlocks
from p2pfs.repair.removal_rule import may_collect
from p2pfs.repair.remover import Garbage
from p2pfs.repair.resync_queue import ZERO_AMOUNT
from p2pfs.repair.verbs import REPAIR_STATE

log = logging.getLogger(__name__)

MAX_BLOCKS_PER_PASS = 50_000
"""The most blocks to collect at once. They stay in memory, about 10 MB, until all safety checks have passed."""
CATALOG_RESET_REASON = "the catalog was reset or restored, and may lack pins; see `p2pfs-node accept`"
MAX_CLOCK_SKEW_S = 60.0
"""A member with a larger clock skew blocks garbage collection, because block ages cannot be trusted."""


class GcResult:
    """The unreferenced blocks that a pass found."""

    def __init__(self, cutoff_ns: int) -> None:
        """Blocks newer than `cutoff_ns` are not collected yet."""
        self.cutoff_ns = cutoff_ns
        self.candidates: Garbage = []
        """The blocks to collect, up to MAX_BLOCKS_PER_PASS."""
        self.deferred = ZERO_AMOUNT
        """Blocks that are old enough but exceed that limit. They are left for the next round."""
        self.deferred_shards: set[int] = set()
        self.too_recent = ZERO_AMOUNT

    def add(self, garbage: Garbage) -> None:
        """Sort more unreferenced blocks into `candidates`, `deferred` and `too_recent`."""
        for block, info in garbage:
            if not may_collect(None, info.token, self.cutoff_ns):
                self.too_recent = self.too_recent.plus(1, info.size)
            elif len(self.candidates) < MAX_BLOCKS_PER_PASS:
                self.candidates.append((block, info))
            else:
                self.deferred = self.deferred.plus(1, info.size)
                self.deferred_shards.add(shard_of(block))

    def spare(self, since_ns: int) -> None:
        """Lower the cutoff to before this time, and move the candidates that are newer to `too_recent`."""
        if since_ns <= self.cutoff_ns:
            candidates, self.candidates, self.cutoff_ns = self.candidates, [], since_ns - 1
            self.add(candidates)


class GarbageCollector:
    """Decides how old garbage must be, and runs the checks that come before its removal."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, anti_entropy: AntiEntropy, refresh: Callable[[], None] = lambda: None
    ) -> None:
        """`refresh` brings the local ledger up to date."""
        self._refresh = refresh
        self._local = local
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._replicated_catalog = anti_entropy.replicated_catalog
        self._cutoff_ms = 0
        """Content removed before this time is no longer retained."""
        self._clock_error = ""
        """Why the last walk, or a later pass, had no confirmed time."""

    def cutoff_ms(self, grace_s: float, empty_until_ms: int = 0) -> int:
        """Check the clock anew, and return the time before which garbage is old enough.

        That is `grace_s` ago, or `empty_until_ms` if the user has asked then to empty the trash.
        """
        self._clock_error = ""
        return self._cutoff_ns(grace_s, empty_until_ms) // 1_000_000

    def begin_walk(self, grace_s: float, empty_until_ms: int) -> int:
        """Begin a walk. Returns the time, in milliseconds, since which removed content is retained."""
        return max(self.cutoff_ms(grace_s, empty_until_ms), trash.collected_ms(self._replicated_catalog))

    def _cutoff_ns(self, grace_s: float, empty_until_ms: int) -> int:
        try:
            confirmed_ns = (self._replicated_catalog.clock.require_ms() + 1) * 1_000_000
        except errors.Unready as error:
            confirmed_ns, self._clock_error = age_clock.now_ns(), str(error)
        now_ns = min(age_clock.now_ns(), confirmed_ns)
        return max(now_ns - int(grace_s * 1e9), min(now_ns, empty_until_ms * 1_000_000))

    def gather(self, live_set: LiveBlocks, earlier: GcResult) -> GcResult:
        """Return the next candidates among the blocks that `earlier` deferred, with the same cutoff."""
        result, shards = GcResult(earlier.cutoff_ns), sorted(earlier.deferred_shards, reverse=True)
        while shards and not result.deferred.blocks:
            result.add(self._local.run(_garbage_in, self._local.store, live_set, shards.pop()))
        result.deferred_shards.update(shards)
        return result

    def new_result(self, grace_s: float, empty_until_ms: int) -> GcResult:
        """Return an empty result for a new pass, with the current age cutoff."""
        cutoff_ns = self._cutoff_ns(grace_s, empty_until_ms)
        self._cutoff_ms = max(0, cutoff_ns // 1_000_000)
        return GcResult(cutoff_ns)

    def blocker(self) -> str:
        """Return why garbage collection is blocked now, or an empty string."""
        cluster = self._cluster
        if cluster.is_undiscovered:
            return "no seed has been reached yet: the seeds may have pins that this node does not"
        if dead := self._awaited_members():
            names = ", ".join(member.name for member in dead)
            return f"{names}: dead, and may have pins that this node does not; bring it back, or `p2pfs-cli forget` it"
        if unconfirmed := cluster.membership.unconfirmed():
            row, reporter = unconfirmed[0]
            more = f", and {len(unconfirmed) - 1} more" if len(unconfirmed) > 1 else ""
            addresses = ", ".join(row.addresses)
            claim = f"{cluster.name_of(reporter)} says that it is a member"
            return f"{row.name} at {addresses}{more}: {claim}, and it cannot be reached"
        if cluster.membership.rejected_rows:
            return (
                "the member list is full; `p2pfs-cli forget` those that are gone, and restart"
            )
        if self._is_catalog_incomplete() and not cluster.live_peers():
            return CATALOG_RESET_REASON
        return self._clock_error

    def _awaited_members(self) -> list[Member]:
        """Return the dead members that may hide a pin which needs this node's copies (`pins/inform_holders.py`)."""
        cluster, essential = self._cluster, self._cluster.essential_members()
        dead = [it for it in essential if it.state == "dead"]
        if 2 * len(dead) >= len(essential):
            return dead
        # Two part-time members may never be on at the same time.
        to_meet = dead if cluster.is_optional(cluster.membership.me) else cluster.dead_members()
        return [it for it in to_meet if not self._anti_entropy.has_met(it.id)]

    def sync_with_all(self) -> str:
        """Sync catalogs and check clocks with the members. Returns why collection is blocked, or an empty string.

        Dead members are left out, so ask `blocker` before and after it.
        """
        cluster = self._cluster
        dead = {it.id for it in cluster.dead_members()}
        failures = self._anti_entropy.sync_all(self._cutoff_ms)
        dead = {id for id in dead & failures.keys() if cluster.is_dead(id)}
        if reasons := [f"{cluster.name_of(id)} ({reason})" for id, reason in failures.items() if id not in dead]:
            return f"the catalog could not be compared with {', '.join(reasons)}"
        for peer in self._cluster.live_peers():
            if abs(peer.clock_ahead_s) > MAX_CLOCK_SKEW_S:
                return f"the clock of {peer.member.name} is {peer.clock_ahead_s:+.0f} s off ours; set up NTP"
        try:
            self._refresh()
        except errors.P2pfsError as error:
            return f"cannot determine which blocks the buckets use: {error}"
        try:
            self._replicated_catalog.run(self._replicated_catalog.catalog.erase_failed_write)
        except errors.NoSpace as error:
            return f"the catalog may have a pin whose write has failed; check its disk: {error}"
        # Without the dead ones, only a member that is always on is sure to have every pin.
        vouching = {it.id for it in (cluster.essential_members() if dead else cluster.members())}
        peers = (it for it in cluster.live_peers() if it.member.id in vouching)
        is_incomplete = self._is_catalog_incomplete()
        if (is_incomplete or cluster.id not in vouching) and not any(map(_has_complete_catalog, peers)):
            return CATALOG_RESET_REASON
        if is_incomplete:
            self._replicated_catalog.run(self._replicated_catalog.catalog.set_meta, INCOMPLETE_KEY, "no")
        return ""

    def _is_catalog_incomplete(self) -> bool:
        return self._replicated_catalog.run(self._replicated_catalog.catalog.lacks_records)


def _has_complete_catalog(peer: PeerClient) -> bool:
    """Return whether the peer's catalog is complete, rather than restarted empty. If so, a sync completes ours."""
    try:
        return not peer.call("probe", lambda it: it.call(REPAIR_STATE, None)).lacks_records
    except errors.P2pfsError as error:
        log.info("%s does not report whether its catalog is complete: %s", peer.member.name, error)
        return False


def _garbage_in(store: BlockStore, live_set: LiveBlocks, shard: int) -> Garbage:
    unreferenced = store.indexed(shard) - live_set.shard(shard).keys()
    return [(block, info) for block in unreferenced if (info := store.stat_block(block))]
