"""Anti-entropy for the pin catalog: periodically exchanges missed records with a random member.

The digests of 256 partitions (`buckets` in the code and on the wire) are compared first, then the record digests of the
partitions that differ (docs/CATALOG.md). Set reconciliation (IBLT, minisketch) would send less, but needs a C library
or considerable mathematics.
"""

from __future__ import annotations

import logging
import random
import re
import time
from pathlib import Path

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta import pins
from p2pfs.core.meta.pins import Pin
from p2pfs.core.protocol import wire
from p2pfs.net.connection import Connection
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import Peer
from p2pfs.node.meta.catalog import BATCH, ReplicatedCatalog, not_taken
from p2pfs.node.meta.watermarks import Watermarks, parse_seen
from p2pfs.store.meta.catalog import Digests
from p2pfs.store.meta.catalog_dump import write_snapshot

log = logging.getLogger(__name__)

COMPARE_S = 60.0
"""Time limit of one sync over all partitions. A new member may need several syncs to catch up."""
CATCH_UP_S = 2.0
"""How long the lookup of an unknown name waits for a sync with the other members."""
MEET_S = 0.02
"""How often a new node checks whether it has reached another member."""
HAND_OVER_S = 5.0
"""How long a draining node may spend at shutdown on checking that other members have its pins."""
BUCKET_BYTES = 32 * 1024 * 1024
"""Size limit of a BUCKET response: a few 100,000 records, while a catalog of two million has 8,000 per partition."""
MAX_REJECTED = 10_000
"""A sync aborts after the full catalog has rejected this many records: the next sync would only send them again."""
ALL_PAST = 2**63
"""A cutoff later than every tombstone. A catalog with no space for a tombstone does not have its pin either."""
SILENT = "it did not answer in time"
AHEAD = "it has records from over a day in the future; check the clocks of both nodes"
_DIGEST = re.compile(rb"[0-9a-f]{32}")


class AntiEntropy:
    """Syncs this node's catalog with those of the other members, and records when each was last in sync."""

    def __init__(
        self, replicated_catalog: ReplicatedCatalog, cluster: Cluster, folder: Path, sync_interval_s: float
    ) -> None:
        """Pins that a sync drops are saved to a file in `folder`."""
        self.replicated_catalog = replicated_catalog
        self._catalog = replicated_catalog.catalog
        self._cluster = cluster
        self._folder = folder
        self._sync_interval_s = sync_interval_s
        self.levels = Watermarks(replicated_catalog, cluster.id)
        self._soon: set[str] = set()
        self._wake = green.Event()
        self._group = green.Group("levelling")
        self._catching_up: dict[str, green.Greenlet] = {}
        self._questions: Batcher[None, None] = Batcher(self._group, "catch-up", self._catch_up, 2**31)
        replicated_catalog.on_begin_anew = self._begin_anew

    def start(self) -> None:
        """Start the periodic sync."""
        self._group.loop("sync", self._sync)

    def stop(self) -> None:
        """Stop all running syncs."""
        self._group.close()

    def _begin_anew(self) -> None:
        self.levels.forget()
        for peer in self._cluster.live_peers():
            self.sync_soon(peer.member.id)

    def sync_soon(self, id: str) -> None:
        """Schedule an immediate sync with a member that has joined or come back."""
        self._soon.add(id)
        self._wake.set()

    def _sync(self) -> float:
        self._wake.wait(self._sync_interval_s * random.uniform(0.8, 1.2))
        self._wake.clear()
        ids = list(self._soon)
        self._soon.clear()
        peers = self._cluster.live_peers()
        if not ids and peers:
            ids = [random.choice(peers).member.id]
        for peer in peers:
            if peer.member.id in ids:
                self._try_compare(peer)
        return 0.0

    def catch_up(self) -> None:
        """Sync with the members that respond quickly, because a request names something that this node does not know.

        Raises Unready if this is a new node that has not reached any other member.
        """
        end = time.monotonic() + CATCH_UP_S
        while self._cluster.knows_nobody:
            if time.monotonic() > end:
                raise errors.Unready(
                    "this node has not contacted any other member yet, so it cannot know; see [cluster] seeds"
                )
            green.sleep(MEET_S)
        self._questions.ask(None, 2 * CATCH_UP_S)

    def _catch_up(self, questions: list[None]) -> list[None]:
        """Sync once with each member, on behalf of all callers that arrived before the sync began."""
        busy = self._catching_up = {id: it for id, it in self._catching_up.items() if not it.dead}
        asked = {
            peer.member.id: self._group.spawn(f"catch-up-{peer.member.name}", self._try_compare, peer)
            for peer in self._cluster.live_peers() if peer.member.id not in busy
        }
        busy.update(asked)
        green.wait(list(asked.values()), CATCH_UP_S)
        return questions

    def compare_all(self, past_ms: int = 0) -> dict[str, str]:
        """Sync with every member now. Returns the reason for each failure by member name, including absent members.

        Takes at most slightly longer than COMPARE_S. See `compare` for `past_ms`.
        """
        asked = {
            peer.member.id: self._group.spawn(f"compare-{peer.member.name}", self._try_compare, peer, past_ms)
            for peer in self._cluster.live_peers()
        }
        green.wait(list(asked.values()), 2 * COMPARE_S)
        missed = {}
        for member in self._cluster.members():
            if member.id == self._cluster.id:
                continue
            if member.id not in asked:
                why = "it cannot be reached" if member.is_reachable else "it is dead"
            else:
                said: str | None = asked[member.id].value
                why = SILENT if said is None else said
            if why:
                missed[member.name] = why
        return missed

    def is_known_elsewhere(self, copies: int) -> bool:
        """Return whether at least `copies` non-draining members have every live pin of this node, after a sync.

        Waits at most HAND_OVER_S. Unfinished syncs continue in the background.
        """
        asked = [
            self._group.spawn(f"hand-over-{peer.member.name}", self._is_known_to, peer)
            for peer in self._cluster.live_peers() if not peer.member.drains
        ]
        green.wait(asked, HAND_OVER_S)
        return sum(it.value is True for it in asked) >= copies

    def _is_known_to(self, peer: Peer) -> bool:
        self._try_compare(peer)
        end = time.monotonic() + COMPARE_S
        try:
            theirs = parse_digests(peer.call("catalog", lambda connection: connection.request("DIGESTS"))).buckets
            ours = self.replicated_catalog.run(self._catalog.digests).buckets
            for number in range(pins.BUCKETS):
                if theirs[number] != ours[number]:
                    here, there = self._differences(peer, number, end)
                    known = {pin.key for pin in there}
                    if not all(pin.removed or pin.key in known for pin in here):
                        return False
        except errors.P2pfsError as error:
            log.warning("cannot determine which pins %s has: %s", peer.member.name, error)
            return False
        return True

    def _try_compare(self, peer: Peer, past_ms: int = 0) -> str:
        """Sync with a peer. Returns the error message, or an empty string on success."""
        try:
            self.compare(peer, past_ms)
        except errors.P2pfsError as error:
            log.warning("cannot compare catalogs with %s: %s", peer.member.name, error)
            return str(error) or type(error).__name__
        return ""

    def compare(self, peer: Peer, past_ms: int = 0) -> None:
        """Exchange missing records with a peer, and read its clock. Raises P2pfsError.

        Nodes that were apart for longer than the tombstone lifetime do not resurrect each other's removed pins. If
        either side rejects a record, the sync runs to the end and then raises NoSpace or Refused. It is not an error if
        a full catalog rejects tombstones older than `past_ms` for pins that it never had.
        """
        end, begin_ms, id = time.monotonic() + COMPARE_S, self.replicated_catalog.now_ms(), peer.member.id
        quarantined = self._catalog.quarantined
        peer.read_clock()
        told = self._ask_seen(peer)  # first, so that the digests below cover everything the peer has seen
        theirs = parse_digests(peer.call("catalog", lambda connection: connection.request("DIGESTS")))
        ours = self.replicated_catalog.run(self._catalog.digests)
        our_sight, their_sight = self.levels.sights(id, told)
        given_up: list[Pin] = []
        is_level = True
        wrong: errors.P2pfsError | None = None
        left_out = self._catalog.left_out
        for number in range(pins.BUCKETS):
            if time.monotonic() > end:
                raise errors.DeadlinePassed(
                    f"syncing catalog partition {number} of {pins.BUCKETS} after {COMPARE_S:g} s"
                )
            if self._catalog.left_out - left_out > MAX_REJECTED:
                raise errors.NoSpace(f"{self.replicated_catalog.full_text()} on this node")
            if theirs.buckets[number] == ours.buckets[number]:
                continue
            here, there = self._differences(peer, number, end)
            left_there = pins.outlived(there, here, our_sight, ours.purged_ms)
            left_here = pins.outlived(here, there, their_sight, theirs.purged_ms)
            wrong = self._take_in(list(set(there).difference(left_there)), id, past_ms) or wrong
            settled, live_there = {*there, *left_here}, {pin.key for pin in there if not pin.removed}
            wanted = [
                pin for pin in here if pin not in settled
                and (pin.key in live_there or not pins.is_past(pin, theirs.purged_ms))
            ]
            wrong = self._send(peer, wanted, past_ms) or wrong
            given_up += left_here
            is_level = is_level and not left_there  # the peer drops those when it syncs with us
        if given_up:
            self._give_up(peer.member.name, given_up)
        if wrong:
            raise wrong
        if is_level:
            # Use the clock that is behind, so that every later write on either node is newer than this time.
            self.levels.note(id, begin_ms + min(0, round(peer.clock_ahead_s * 1000)), told, quarantined)

    @staticmethod
    def _ask_seen(peer: Peer) -> dict[str, int] | None:
        return parse_seen(peer.call("catalog", lambda connection: connection.request("PIN", body=wire.dump_json([]))))

    def _differences(self, peer: Peer, number: int, end: float) -> tuple[list[Pin], list[Pin]]:
        """Return a partition's records that only this node has, and those only the peer has. Times out at `end`."""
        ours = b"".join(self.replicated_catalog.run(self._catalog.bucket_digests, number))
        there: list[Pin] = []

        def use(connection: Connection) -> bytes:
            answer = connection.stream("BUCKET", number, body=ours)
            left = BUCKET_BYTES
            for part in answer:
                left -= len(part)
                if left < 0:
                    raise errors.TooBig(f"over {BUCKET_BYTES} bytes of records in catalog partition {number}")
                there.extend(self.replicated_catalog.read(part))
            return answer.result

        # Without an overall deadline, a peer could send timely parts forever.
        with green.deadline(max(0.0, end - time.monotonic()), f"syncing catalog partition {number} of {pins.BUCKETS}"):
            alone = pins.split_digests(peer.call("catalog", use))
        return self.replicated_catalog.run(self._catalog.pick, number, alone), there

    def _take_in(self, records: list[Pin], id: str, past_ms: int) -> errors.P2pfsError | None:
        """Merge a member's records. Returns the error if some were rejected."""
        is_ahead = any(map(self.replicated_catalog.is_refused, records))
        self.replicated_catalog.take_in(records, id)
        if self.replicated_catalog.without_room(records, past_ms):
            return errors.NoSpace(f"{self.replicated_catalog.full_text()} on this node")
        return errors.Refused(AHEAD) if is_ahead else None

    @staticmethod
    def _send(peer: Peer, records: list[Pin], past_ms: int) -> errors.P2pfsError | None:
        """Send records to a member. Returns the error if it rejected some."""
        wrong = None
        past = [pin for pin in records if pins.is_past(pin, past_ms)]
        needed = [pin for pin in records if not pins.is_past(pin, past_ms)]
        for some in (needed, past):
            for start in range(0, len(some), BATCH):
                body = wire.dump_json([pin.to_wire() for pin in some[start : start + BATCH]])
                answer = peer.call("catalog", lambda connection, body=body: connection.request("PIN", body=body))  # type: ignore[misc]
                lack = not_taken(answer)
                wrong = wrong if some is past and isinstance(lack, errors.NoSpace) else lack or wrong
        return wrong

    # --- purged tombstones ---------------------------------------------------------------------------

    def _give_up(self, name: str, records: list[Pin]) -> None:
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

    def purge(self, life_s: float) -> int:
        """Purge tombstones older than `life_s` seconds, and return their number.

        Nothing is purged while a member is absent or a sync fails, because that member may have missed the removal.
        Nothing is purged without a confirmed time either.
        """
        until_ms = pins.horizon_ms(self.replicated_catalog.clock.confirmed_ms() or 0, life_s)
        oldest = self.replicated_catalog.run(self._catalog.oldest_removed)
        if oldest is None or not pins.is_past(oldest, until_ms) or self._cluster.absent():
            return 0
        if missed := self.compare_all(ALL_PAST):
            log.info("keeping old tombstones: the catalog could not be compared with %s", ", ".join(missed))
            return 0
        gone = self.replicated_catalog.run(self._catalog.purge, until_ms)
        log.info("purged %d old tombstones", gone)
        return gone


def parse_digests(body: bytes) -> Digests:
    """Parse a DIGESTS response: 256 lines of 32 hex digits, then decimal milliseconds. Raises ProtocolError."""
    *lines, purged = body.split(b"\n")
    if len(lines) != pins.BUCKETS or not all(map(_DIGEST.fullmatch, lines)):
        raise errors.ProtocolError("a DIGESTS response must have 256 lines of 32 hex digits and one of milliseconds")
    if not purged.isdigit() or len(purged) > 15:
        raise errors.ProtocolError("the last line of a DIGESTS response is not a number of milliseconds")
    return Digests([int(line, 16) for line in lines], int(purged))


def format_digests(digests: Digests) -> bytes:
    """Encode the response to DIGESTS."""
    return b"\n".join([*(b"%032x" % digest for digest in digests.buckets), b"%d" % digests.purged_ms])
