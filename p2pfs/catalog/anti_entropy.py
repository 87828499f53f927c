"""Anti-entropy for the pin catalog: periodically exchanges missed records with a random member.

The digests of 256 partitions (`buckets` in the code and on the wire) are compared first, then the record digests of the
partitions that differ (docs/internals/CATALOG.md). Set reconciliation (IBLT, minisketch) would send less, but needs a C
library or considerable mathematics.
"""

from __future__ import annotations

import logging
import math
import random
import re
import time
from pathlib import Path

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.catalog import pins
from p2pfs.catalog.catalog import Digests
from p2pfs.catalog.catalog_dump import write_snapshot
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import BATCH, ReplicatedCatalog, send_pins
from p2pfs.catalog.snapshot import SnapshotLoader, is_worthwhile
from p2pfs.catalog.watermarks import Watermarks
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.net.client_connection import Connection
from p2pfs.protocol import wire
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
BUCKET_BYTES = 32 * 1024 * 1024
"""Size limit of a BUCKET response: a few 100,000 records, while a catalog of two million has 8,000 per partition."""
MAX_REJECTED = 10_000
"""A sync aborts after the full catalog has rejected this many records: the next sync would only send them again."""
MAX_CUTOFF_MS = 2**63
"""A cutoff later than every tombstone. A catalog with no space for a tombstone does not have its pin either."""
TIMEOUT_REASON = "it did not answer in time"
FUTURE_STAMP_REASON = "it has records from over a day in the future; check the clocks of both nodes"
_DIGEST = re.compile(rb"[0-9a-f]{32}")


class AntiEntropy(Worker):
    """Syncs this node's catalog with those of the other members, and records when each was last in sync."""

    def __init__(
        self, replicated_catalog: ReplicatedCatalog, cluster: Cluster, folder: Path, sync_interval_s: float
    ) -> None:
        """Pins that a sync drops are saved to a file in `folder`."""
        super().__init__("anti-entropy")
        self.replicated_catalog = replicated_catalog
        self._catalog = replicated_catalog.catalog
        self._cluster = cluster
        self._folder = folder
        self._sync_interval_s = sync_interval_s
        self.watermarks = Watermarks(replicated_catalog, cluster.id)
        self.snapshot = SnapshotLoader(replicated_catalog)
        self._pulled_at: dict[str, float] = {}
        """When the last sync began that brought all records of each member."""
        self._failed: set[str] = set()
        """The members with which the last sync failed, or is overdue."""
        self._scheduled: set[str] = set()
        self._sync_wanted = green.Signal()
        self._has_waited = False
        self._catching_up: set[str] = set()
        self._catch_up_batcher: Batcher[None, None] = Batcher(self._group, "catch-up", self._catch_up, 2**31)
        replicated_catalog.on_rebuilt = self._on_rebuilt
        self._add_loop("sync", self._sync_round, wakes_on=[self._sync_wanted])
        self._add_loop("watermarks", self._follow_clock, wakes_on=[replicated_catalog.clock.went_back])

    def _on_rebuilt(self) -> None:
        self.watermarks.reset()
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
        """Schedule an immediate sync with a member that has joined or come back."""
        self._scheduled.add(id)
        self._sync_wanted.notify()

    def _sync_round(self) -> green.Idle:
        ids = list(self._scheduled)
        self._scheduled.clear()
        peers = self._cluster.live_peers()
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

    def missing_witnesses(self, write_quorum: int) -> set[str]:
        """Return the members that are unheard of, if they are so many that they alone could have acknowledged a pin."""
        cluster = self._cluster
        heard = {it.member.id for it in cluster.live_peers()}.intersection(self._pulled_at) - self._failed
        unheard = {it.id for it in cluster.members()} - heard - {cluster.id}
        # A pin with two replicas is acknowledged by two members, even if the quorum is higher.
        return unheard if len(unheard) >= cluster.quorum(min(2, write_quorum)) else set()

    def require_witnesses(self, write_quorum: int) -> None:
        """Call this after `catch_up`, before saying that a pin does not exist. Raises Unavailable."""
        if unheard := self.missing_witnesses(write_quorum):
            raise errors.Unavailable(
                f"the members that answer do not know it, but {self._cluster.names(unheard)} may, and cannot be asked"
            )

    def _catch_up(self, requests: list[None]) -> list[None]:
        """Sync once with each member, on behalf of all callers that arrived before the sync began."""
        def sync(peer: PeerClient) -> None:
            try:
                self._try_sync(peer)
            finally:
                self._catching_up.remove(peer.member.id)

        tasks = {
            peer.member.id: self._group.spawn(f"catch-up-{peer.member.name}", sync, peer)
            for peer in self._cluster.live_peers() if peer.member.id not in self._catching_up
        }
        self._catching_up.update(tasks)
        green.wait(list(tasks.values()), CATCH_UP_S)
        self._failed |= self._catching_up
        return requests

    def sync_all(self, cutoff_ms: int = 0) -> dict[str, str]:
        """Sync with every member now. Returns the reason for each failure by member name, including absent members.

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
                failures[member.name] = reason
        return failures

    def pull_all(self) -> list[Member]:
        """Like `sync_all`, but return the members that may have records which this node lacks."""
        begin, cluster = time.monotonic(), self._cluster
        self.sync_all()
        return [it for it in cluster.members() if it.id != cluster.id and self._pulled_at.get(it.id, -math.inf) < begin]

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
            theirs = parse_digests(peer.call("catalog", lambda connection: connection.request("DIGESTS"))).buckets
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
        peer.read_clock()
        # Watermarks come first, so that the digests below cover everything the peer has seen.
        summary = send_pins(peer, b"[]")
        if may_skip and summary.takes_snapshot and is_worthwhile(summary.records, self.snapshot.records):
            return
        if not self.snapshot.load(peer, summary.records, deadline):
            self.sync_soon(id)
            raise errors.DeadlinePassed(f"still loading a snapshot of the catalog after {COMPARE_S:g} s")
        theirs = parse_digests(peer.call("catalog", lambda connection: connection.request("DIGESTS")))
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
            settled, live_remote = {*remote, *stale_local}, {pin.key for pin in remote if not pin.removed}
            to_send = [
                pin for pin in local if pin not in settled
                and (pin.key in live_remote or not pins.is_purgeable(pin, theirs.purged_ms))
            ]
            their_failure = self._send(peer, to_send, cutoff_ms) or their_failure
            to_drop += stale_local
            in_sync = in_sync and not stale_remote  # the peer drops those when it syncs with us
        if to_drop:
            self._drop_stale(peer.member.name, to_drop)
        if failure:
            raise failure
        self._pulled_at[id] = max(begin, self._pulled_at.get(id, begin))
        if their_failure:
            raise their_failure
        if in_sync:
            # Use the clock that is behind, so that every later write on either node is newer than this time.
            synced_ms = begin_ms + min(0, round(peer.clock_ahead_s * 1000))
            self.watermarks.record_sync(id, synced_ms, summary.seen, quarantined)

    def _differences(self, peer: PeerClient, partition: int, deadline: float) -> tuple[list[Pin], list[Pin]]:
        """Return a partition's records that only this node has, and those only the peer has. Times out at `deadline`.
        """
        ours = b"".join(self.replicated_catalog.run(self._catalog.bucket_digests, partition))
        remote: list[Pin] = []

        def use(connection: Connection) -> bytes:
            response = connection.stream("BUCKET", partition, body=ours)
            bytes_left = BUCKET_BYTES
            for part in response:
                bytes_left -= len(part)
                if bytes_left < 0:
                    raise errors.TooBig(f"over {BUCKET_BYTES} bytes of records in catalog partition {partition}")
                remote.extend(self.replicated_catalog.parse_records(part))
            return response.result

        # Without an overall deadline, a peer could send timely parts forever.
        with green.deadline(
            max(0.0, deadline - time.monotonic()), f"syncing catalog partition {partition} of {pins.PARTITIONS}"
        ):
            local_only = pins.split_digests(peer.call("catalog", use))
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
                body = wire.dump_json([pin.to_wire() for pin in batch])
                try:
                    rejection = send_pins(peer, body).rejection
                except (errors.NoSpace, errors.ReadOnly) as error:  # its own records can still be read
                    return error
                failure = (
                    failure if group is purgeable and isinstance(rejection, errors.NoSpace) else rejection or failure
                )
        return failure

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

        Nothing is purged while a member is absent or a sync fails, because that member may have missed the removal.
        Nothing is purged without a confirmed time either.
        """
        now_ms = self.replicated_catalog.clock.confirmed_ms() or 0
        until_ms = pins.horizon_ms(int(min(now_ms, needed_ms + 1000 * lifetime_s)), lifetime_s)
        oldest = self.replicated_catalog.run(self._catalog.oldest_removed)
        if oldest is None or not pins.is_purgeable(oldest, until_ms) or self._cluster.dead_members():
            return 0
        if failures := self.sync_all(MAX_CUTOFF_MS):
            log.info("keeping old tombstones: the catalog could not be compared with %s", ", ".join(failures))
            return 0
        purged = self.replicated_catalog.purge(until_ms)
        log.info("purged %d old tombstones", purged)
        while self.replicated_catalog.run(self._catalog.shrink):
            pass
        return purged


def parse_digests(body: bytes) -> Digests:
    """Parse a DIGESTS response: 256 lines of 32 hex digits, then decimal milliseconds. Raises ProtocolError."""
    *lines, purged = body.split(b"\n")
    if len(lines) != pins.PARTITIONS or not all(map(_DIGEST.fullmatch, lines)):
        raise errors.ProtocolError("a DIGESTS response must have 256 lines of 32 hex digits and one of milliseconds")
    if not purged.isdigit() or len(purged) > 15:
        raise errors.ProtocolError("the last line of a DIGESTS response is not a number of milliseconds")
    return Digests([int(line, 16) for line in lines], int(purged))


def format_digests(digests: Digests) -> bytes:
    """Encode the response to DIGESTS."""
    return b"\n".join([*(b"%032x" % digest for digest in digests.buckets), b"%d" % digests.purged_ms])
