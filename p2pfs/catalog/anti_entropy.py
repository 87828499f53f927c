"""Anti-entropy for the pin catalog: periodically exchanges missed records with a random member.

The digests of 256 partitions (`buckets` in the database's code) are compared first, then the record digests of the
partitions that differ (docs/internals/CATALOG.md). Set reconciliation (IBLT, minisketch) would send less, but needs a C
library or considerable mathematics.
"""

import contextlib
import logging
import math
import random
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.catalog import pins
from p2pfs.catalog.catalog_dump import write_snapshot
from p2pfs.catalog.initial_sync import SnapshotLoader, is_worthwhile, page_after
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import BATCH, ReplicatedCatalog, send_pins
from p2pfs.catalog.verbs import (
    CATALOG,
    DIFFPINS,
    DIGESTS,
    PIN,
    Digests,
    Partition,
    PinBatch,
    PinResponse,
    RecordDigests,
)
from p2pfs.catalog.watermarks import Watermarks
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.net.handler_session import Session, handles
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

COMPARE_S = 60.0
"""Time limit of one sync over all partitions. A new member may need several syncs to catch up."""
CATCH_UP_S = 2.0
"""How long the lookup of an unknown name waits for a sync with the other members."""
JOIN_POLL_S = 0.02
"""How often a new node checks whether it has reached another member."""
HAND_OVER_S = 5.0
"""How long a draining node may spend at shutdown on checking that other members have its pins."""
WATERMARK_RETRY_S = 60.0
PARTITION_BYTES = 32 * 1024 * 1024
"""Size limit of a response to DIFFPINS: a few 100,000 records. A catalog of two million has 8,000 per partition."""
MAX_REJECTED = 10_000
"""A sync aborts after the full catalog has rejected this many records: the next sync would only send them again."""
MAX_CUTOFF_MS = 2**63
"""A cutoff later than every tombstone. A catalog with no space for a tombstone does not have its pin either."""
AWAY_SLACK_MS = 86_400_000
"""A member's last sync may have been with one that had not heard of the latest removals."""
MET_PREFIX = "met."
"""Of the catalog's notes for `has_met`."""
TIMEOUT_REASON = "it did not answer in time"
FUTURE_STAMP_REASON = "it has records from over a day in the future; check the clocks of both nodes"


class AntiEntropy(Worker):
    """Syncs this node's catalog with those of the other members, and records when each was last in sync."""

    def __init__(
        self, replicated_catalog: ReplicatedCatalog, cluster: Cluster, folder: Path, sync_interval_s: float,
        look_for_ledger: Callable[[PeerClient], None] = lambda peer: None,
    ) -> None:
        """Pins that a sync drops are saved to a file in `folder`. `look_for_ledger` may raise P2pfsError."""
        super().__init__("anti-entropy")
        self.replicated_catalog = replicated_catalog
        self._catalog = replicated_catalog.catalog
        self._cluster = cluster
        self._folder = folder
        self._sync_interval_s = sync_interval_s
        self._look_for_ledger = look_for_ledger
        self.watermarks = Watermarks(replicated_catalog, cluster.id)
        self.snapshot = SnapshotLoader(replicated_catalog)
        self._pulled_at: dict[str, float] = {}
        self._pulled_in: dict[str, int] = {}
        """The `Cluster.life` in which the last sync began that brought all records of each member."""
        self._failed: set[str] = set()
        """The members with which the last sync failed, or is overdue."""
        self._failed_at: dict[str, float] = {}
        self.keeps_removals_since: Callable[[], float] = lambda: math.inf
        """Returns the time in Unix milliseconds from which on others need the tombstones."""
        self._scheduled: set[str] = set()
        self._sync_wanted = green.Signal()
        self._has_waited, self._life = False, cluster.life
        self._catching_up: dict[str, green.Greenlet] = {}
        self._catch_up_batcher: Batcher[None, None] = Batcher(self._group, "catch-up", self._catch_up, 2**31)
        self._add_loop("sync", self._sync_round, wakes_on=[self._sync_wanted])
        self._add_loop("watermarks", self._follow_clock, wakes_on=[replicated_catalog.clock.went_back])

    def start_over(self) -> None:
        """Forget what was compared, and sync with all members. Call this when the catalog was rebuilt."""
        self.watermarks.reset()
        self._pulled_at.clear()
        self.snapshot = SnapshotLoader(self.replicated_catalog)
        for peer in self._cluster.live_peers():
            self.sync_soon(peer.member.id)

    def _follow_clock(self) -> green.Pause:
        """Drop watermarks while they can be seen to lie in the future. The next sync may come months later."""
        try:
            self.watermarks.refresh()
            self.watermarks.save_drops()
        except errors.P2pfsError as error:
            log.warning("cannot check when the catalogs were last compared: %s", error)
            return WATERMARK_RETRY_S
        return green.Idle()

    def sync_soon(self, id: str) -> None:
        """Schedule an immediate sync with a member that has joined, has come back, or has missed a push."""
        self._scheduled.add(id)
        self._sync_wanted.notify()

    def _sync_round(self) -> green.Idle:
        ids = list(self._scheduled)
        self._scheduled.clear()
        peers, life = self._cluster.live_peers(), self._cluster.life
        if life != self._life:  # it has missed what was pushed meanwhile
            ids, self._life = [peer.member.id for peer in peers], life
        if not ids and peers and self._has_waited:
            ids = [random.choice(peers).member.id]
        for peer in peers:
            if peer.member.id in ids:
                self._try_sync(peer, may_skip=True)
        self._has_waited = True
        return green.Idle(max_s=self._sync_interval_s * random.uniform(0.8, 1.2))

    def catch_up(self) -> None:
        """Sync with the members that respond quickly, because a request names something that this node does not know.

        Raises Unready if this is a new node that has not reached any other member.
        """
        deadline = time.monotonic() + CATCH_UP_S
        while self._cluster.is_undiscovered:
            if time.monotonic() > deadline:
                raise errors.Unready(
                    "this node has not contacted any other member yet, so its catalog may be incomplete; see "
                    "[cluster] seeds"
                )
            green.sleep(JOIN_POLL_S)
        self._catch_up_batcher.submit(None, 2 * CATCH_UP_S)

    @property
    def is_up_to_date(self) -> bool:
        """Whether all always-on members are up, and this node has their records since it was last taken for dead."""
        cluster = self._cluster
        return not cluster.is_undiscovered and all(
            it.id == cluster.id or (cluster.is_reachable(it) and self._pulled_in.get(it.id) == cluster.life)
            for it in cluster.essential_members()
        )

    def has_met(self, id: str) -> bool:
        """Return whether this node has synced with a member and asked it for a ledger.

        Until then, that member may be the only one to know of records that need this node's copies.
        """
        return bool(self.replicated_catalog.run(self._catalog.get_meta, MET_PREFIX + id))

    def has_heard(self, id: str) -> bool:
        """Return whether this node has had all records of a member since its start, and the last sync has worked."""
        return id in self._pulled_in and id not in self._failed

    def begin_sync(self, peer: PeerClient) -> green.Greenlet:
        """Sync with a member for a request that is waiting. Returns the task, which may have been running before."""
        id = peer.member.id

        def sync() -> None:
            try:
                self._try_sync(peer)
            finally:
                del self._catching_up[id]

        if id not in self._catching_up:
            self._catching_up[id] = self._group.spawn(f"catch-up-{peer.member.name}", sync)
        return self._catching_up[id]

    def has_failed_since(self, id: str, begin: float) -> bool:
        """Return whether a sync with a member has failed at this time of the monotonic clock, or later."""
        return self._failed_at.get(id, -math.inf) >= begin

    def _catch_up(self, requests: list[None]) -> list[None]:
        """Sync once with each member, on behalf of all callers that arrived before the sync began."""
        idle = [peer for peer in self._cluster.live_peers() if peer.member.id not in self._catching_up]
        green.wait([self.begin_sync(peer) for peer in idle], CATCH_UP_S)
        self._failed.update(self._catching_up)
        return requests

    def sync_all(self, cutoff_ms: int = 0) -> dict[str, str]:
        """Sync with every member now. Returns the reason for each failure by member id, including absent members.

        Takes at most slightly longer than COMPARE_S. See `sync_with` for `cutoff_ms`.
        """
        tasks = {
            peer.member.id: self._group.spawn(f"compare-{peer.member.name}", self._try_sync, peer, cutoff_ms)
            for peer in self._cluster.live_peers()
        }
        green.wait(list(tasks.values()), 2 * COMPARE_S)
        failures = {}
        for member in self._cluster.members():
            if member.id == self._cluster.id:
                continue
            if member.id not in tasks:
                reason = "it cannot be reached" if member.is_reachable else "it is dead"
            else:
                result: str | None = tasks[member.id].value
                reason = TIMEOUT_REASON if result is None else result
            if reason:
                failures[member.id] = reason
        return failures

    def has_pulled_since(self, id: str, begin: float) -> bool:
        """Return whether this node has every record that a member had at this time of the monotonic clock."""
        return id in self._pulled_at and self._pulled_at[id] >= begin

    def is_known_elsewhere(self, replicas: int) -> bool:
        """Return whether at least `replicas` non-draining members have every live pin of this node, after a sync.

        Waits at most HAND_OVER_S. Unfinished syncs continue in the background.
        """
        tasks = [
            self._group.spawn(f"hand-over-{peer.member.name}", self._is_known_to, peer)
            for peer in self._cluster.live_peers() if not peer.member.drains
        ]
        green.wait(tasks, HAND_OVER_S)
        return sum(it.value is True for it in tasks) >= replicas

    def _is_known_to(self, peer: PeerClient) -> bool:
        self._try_sync(peer)
        deadline = time.monotonic() + COMPARE_S
        try:
            theirs = peer.call("catalog", lambda it: it.call(DIGESTS, None)).buckets
            ours = self.replicated_catalog.run(self._catalog.digests).buckets
            for partition in range(pins.PARTITIONS):
                if theirs[partition] != ours[partition]:
                    local, remote = self._differences(peer, partition, deadline)
                    known = {pin.key for pin in remote}
                    if not all(pin.removed or pin.key in known for pin in local):
                        return False
        except errors.P2pfsError as error:
            log.warning("cannot determine which pins %s has: %s", peer.member.name, error)
            return False
        return True

    def _try_sync(self, peer: PeerClient, cutoff_ms: int = 0, may_skip: bool = False) -> str:
        """Sync with a peer. Returns the error message, or an empty string on success."""
        try:
            self.sync_with(peer, cutoff_ms, may_skip)
        except errors.P2pfsError as error:
            log.warning("cannot compare catalogs with %s: %s", peer.member.name, error)
            self._failed.add(peer.member.id)
            self._failed_at[peer.member.id] = time.monotonic()
            return str(error) or type(error).__name__
        self._failed.discard(peer.member.id)
        return ""

    def sync_with(self, peer: PeerClient, cutoff_ms: int = 0, may_skip: bool = False) -> None:
        """Exchange missing records with a peer, and read its clock. Raises P2pfsError.

        Nodes that were apart for longer than the tombstone lifetime do not resurrect each other's removed pins. If
        either side rejects a record, the sync runs to the end and then raises NoSpace or Refused. It is not an error if
        a full catalog rejects tombstones older than `cutoff_ms` for pins that it never had. With `may_skip`, nothing is
        exchanged with a peer that is going to load a snapshot, and will sync after that.
        """
        begin, begin_ms, id = time.monotonic(), self.replicated_catalog.now_ms(), peer.member.id
        deadline, quarantined = begin + COMPARE_S, self._catalog.quarantined
        life = self._cluster.life
        peer.read_clock()
        # Watermarks come first, so that the digests below cover everything the peer has seen.
        summary = send_pins(peer, PinBatch.of([]))
        if may_skip and summary.takes_snapshot and is_worthwhile(summary.records, self.snapshot.records):
            return
        if not self.snapshot.load(peer, summary.records, deadline):
            self.sync_soon(id)
            raise errors.DeadlinePassed(f"still loading a snapshot of the catalog after {COMPARE_S:g} s")
        theirs = peer.call("catalog", lambda it: it.call(DIGESTS, None))
        ours = self.replicated_catalog.run(self._catalog.digests)
        our_marks, their_marks = self.watermarks.for_peer(id, summary.seen)
        to_drop: list[Pin] = []
        in_sync = True
        failure: errors.P2pfsError | None = None
        their_failure: errors.P2pfsError | None = None
        rejected = self._catalog.dropped_records
        for partition in range(pins.PARTITIONS):
            if time.monotonic() > deadline:
                raise errors.DeadlinePassed(
                    f"syncing catalog partition {partition} of {pins.PARTITIONS} after {COMPARE_S:g} s"
                )
            if self._catalog.dropped_records - rejected > MAX_REJECTED:
                raise errors.NoSpace(f"{self.replicated_catalog.full_message()} on this node")
            if theirs.buckets[partition] == ours.buckets[partition]:
                continue
            local, remote = self._differences(peer, partition, deadline)
            stale_remote = pins.removed_elsewhere(remote, local, our_marks, ours.purged_ms)
            stale_local = pins.removed_elsewhere(local, remote, their_marks, theirs.purged_ms)
            failure = self._merge_remote(list(set(remote).difference(stale_remote)), id, cutoff_ms) or failure
            not_to_send, live_remote = {*remote, *stale_local}, {pin.key for pin in remote if not pin.removed}
            to_send = [
                pin for pin in local if pin not in not_to_send
                and (pin.key in live_remote or not pins.is_purgeable(pin, theirs.purged_ms))
            ]
            their_failure = self._send(peer, to_send, cutoff_ms) or their_failure
            to_drop += stale_local
            in_sync = in_sync and not stale_remote  # the peer drops those when it syncs with us
        if to_drop:
            self._drop_stale(peer.member.name, to_drop)
        if failure:
            raise failure
        self._pulled_in[id] = max(life, self._pulled_in.get(id, life))
        self._pulled_at[id] = max(begin, self._pulled_at.get(id, begin))
        if their_failure:
            raise their_failure
        if not self.has_met(id):
            with contextlib.suppress(errors.P2pfsError):  # the next sync tries again
                self._look_for_ledger(peer)
                self.replicated_catalog.run(self._catalog.set_meta, MET_PREFIX + id, "yes")
        if in_sync:
            # Use the clock that is behind, so that every later write on either node is newer than this time.
            synced_ms = begin_ms + min(0, round(peer.clock_ahead_s * 1000))
            self.watermarks.record_sync(id, synced_ms, summary.seen, quarantined)

    def _differences(self, peer: PeerClient, partition: int, deadline: float) -> tuple[list[Pin], list[Pin]]:
        """Return a partition's records that only this node has, and those only the peer has. Times out at `deadline`.
        """
        ours = Partition(partition, RecordDigests(self.replicated_catalog.run(self._catalog.bucket_digests, partition)))
        remote: list[Pin] = []
        bytes_left = PARTITION_BYTES

        def add(part: PinBatch) -> None:
            nonlocal bytes_left
            bytes_left -= len(part.body)
            if bytes_left < 0:
                raise errors.TooBig(f"over {PARTITION_BYTES} bytes of records in catalog partition {partition}")
            remote.extend(self.replicated_catalog.parse_records(part))

        # Without an overall deadline, a peer could send timely parts forever.
        with green.deadline(
            max(0.0, deadline - time.monotonic()), f"syncing catalog partition {partition} of {pins.PARTITIONS}"
        ):
            local_only = peer.call("catalog", lambda it: it.call_streaming(DIFFPINS, ours, add))
        return self.replicated_catalog.run(self._catalog.find_digests, partition, local_only), remote

    def _merge_remote(self, records: list[Pin], id: str, cutoff_ms: int) -> errors.P2pfsError | None:
        """Merge a member's records. Returns the error if some were rejected."""
        is_ahead = any(map(self.replicated_catalog.is_too_far_ahead, records))
        self.replicated_catalog.merge_remote(records, id)
        if self.replicated_catalog.count_rejected(records, cutoff_ms):
            return errors.NoSpace(f"{self.replicated_catalog.full_message()} on this node")
        return errors.Refused(FUTURE_STAMP_REASON) if is_ahead else None

    @staticmethod
    def _send(peer: PeerClient, records: list[Pin], cutoff_ms: int) -> errors.P2pfsError | None:
        """Send records to a member. Returns the error if it rejected some."""
        failure = None
        purgeable = [pin for pin in records if pins.is_purgeable(pin, cutoff_ms)]
        needed = [pin for pin in records if not pins.is_purgeable(pin, cutoff_ms)]
        for group in (needed, purgeable):
            for batch in pins.in_batches(group, BATCH):
                try:
                    rejection = send_pins(peer, PinBatch.of(batch)).rejection
                except (errors.NoSpace, errors.ReadOnly) as error:  # its own records can still be read
                    return error
                failure = (
                    failure if group is purgeable and isinstance(rejection, errors.NoSpace) else rejection or failure
                )
        return failure

    # --- for other members ---------------------------------------------------------------------------

    @handles(PIN)
    def _receive_pins(self, session: Session, batch: PinBatch) -> PinResponse:
        replicated_catalog = self.replicated_catalog
        records = replicated_catalog.parse_records(batch)
        if not records:
            return PinResponse(
                seen=self.watermarks.snapshot(), records=self.snapshot.records, takes_snapshot=self.snapshot.is_possible
            )
        refused = sum(map(replicated_catalog.is_too_far_ahead, records))
        changed = replicated_catalog.merge_remote(records, session.member_id)
        full = replicated_catalog.count_rejected(records)
        outranked_by = replicated_catalog.outranking_stamp(records) if changed < len(records) else 0
        return PinResponse(changed, refused, full, outranked_by, self._cluster.is_dead(session.member_id))

    @handles(DIGESTS)
    def _send_digests(self, session: Session, _: None) -> Digests:
        return self.replicated_catalog.run(self._catalog.digests)

    @handles(DIFFPINS)
    def _send_differences(self, session: Session, theirs: Partition) -> RecordDigests:
        if theirs.partition >= pins.PARTITIONS:
            raise errors.ProtocolError(f"there is no partition {theirs.partition}")
        records, remote_only = self.replicated_catalog.run(self._catalog.differences, theirs.partition, theirs.body)
        for batch in pins.in_batches(records, BATCH):
            session.part(PinBatch.of(batch).body)
            green.sleep(0)
        return RecordDigests(remote_only)

    @handles(CATALOG)
    def _send_page(self, session: Session, after: PinBatch) -> None:
        last = next(iter(self.replicated_catalog.parse_records(after)), None)
        for part in page_after(self.replicated_catalog, last):
            session.part(part.body)

    # --- purged tombstones ---------------------------------------------------------------------------

    def _drop_stale(self, name: str, records: list[Pin]) -> None:
        """Remove pins that were removed elsewhere while this node was down, saving them to a file for the operator."""
        path = self._folder / f"catalog-dropped-{self.replicated_catalog.now_ms()}.jsonl"
        self.replicated_catalog.run(write_snapshot, path, records, len(records))
        log.warning(
            "%d pins were removed while this node was down, and their tombstones have "
            "expired: %s does not have them, so they are removed here too; they are written "
            "to %s", len(records), name, path,
        )
        # Use the smallest later stamp, so that a pin that was written again in the meantime wins.
        ours = self._cluster.id
        self.replicated_catalog.merge([
            pin._replace(removed=True, stamp=pin.stamp + 1, origin=ours, expires=None) for pin in records
        ])

    def purge(self, lifetime_s: float, needed_ms: float = math.inf) -> int:
        """Purge tombstones older than `lifetime_s` seconds and than the time `needed_ms`, and return their number.

        Nothing is purged while a member is missing or a sync fails, because that member may have missed the removal.
        For one that is only away, the tombstones since its last sync stay. Nothing is purged without a confirmed time.
        """
        now_ms = self.replicated_catalog.clock.confirmed_ms() or 0
        oldest = self.replicated_catalog.run(self._catalog.oldest_removed)
        if oldest is None or not pins.is_purgeable(oldest, pins.horizon_ms(now_ms, lifetime_s)):
            return 0
        away, seen = self._cluster.away, self.watermarks.snapshot()
        needed_ms = min([needed_ms, self.keeps_removals_since(), *(seen.get(id, 0) - AWAY_SLACK_MS for id in away)])
        until_ms = pins.horizon_ms(int(min(now_ms, needed_ms + 1000 * lifetime_s)), lifetime_s)
        if not pins.is_purgeable(oldest, until_ms) or self._cluster.missing_members():
            return 0
        if failed := self.sync_all(MAX_CUTOFF_MS).keys() - away:
            log.info("keeping old tombstones: the catalog could not be compared with %s", self._cluster.names(failed))
            return 0
        purged = self.replicated_catalog.purge(until_ms)
        log.info("purged %d old tombstones", purged)
        while self.replicated_catalog.run(self._catalog.shrink):
            pass
        return purged
