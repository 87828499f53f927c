"""Sends requests to one other member over pooled connections, and tracks its latency and failures.

Separate pools keep urgent and bulk traffic apart: `probe` (SWIM), `catalog` (pins), `ledger` and `learn` (Raft), and
`bulk` (blocks).
"""

import itertools
import math
import secrets
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.base.batcher import Batcher
from p2pfs.cluster.connection_pool import MAX_WINDOW, ConnectionPool, PeerWindow
from p2pfs.cluster.reverse_dial import ReverseConnections
from p2pfs.cluster.swim.member import Member
from p2pfs.disks.blocks.store_interface import PutResult
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.net.client_connection import Buffer, Connection
from p2pfs.protocol import block_batch, block_verbs, wire
from p2pfs.protocol.block_verbs import (
    GETBLOCKS,
    HAVE,
    LOCATE,
    PUTBLOCKS,
    Cids,
    Listed,
    Listing,
    PutOutcome,
    PutOutcomes,
    Question,
    ReadMode,
    Wanted,
)
from p2pfs.protocol.hello import HELLO, Greeting, Hello
from p2pfs.protocol.verbs import Verb

SmallBlock = tuple[CID, bytes | memoryview]
Connect = Callable[[str, str | None, float], Connection]
"""Opens a connection, given the address, the ID that the peer must have, and the TLS handshake timeout."""

POOL_SIZES = {"probe": 2, "catalog": 1, "ledger": 1, "learn": 1}
"""Connections per member in each pool. The size of `bulk` follows the latency (`cluster/connection_pool.py`)."""
CONNECT_S = 3.0
HANDSHAKE_S = 10.0
"""TLS handshake timeout for first contacts and probes, equal to the time that the peer allows us. Handshakes are slow
when many nodes start together, and giving up and retrying would keep all of them busy.
"""
BULK_TIMEOUT_S = 15.0
"""Timeout for the first byte of a response about blocks. The peer waits at most for a buffer and its disk."""
AVOID_S = 5.0
"""How long bulk work prefers other members after a connection failure or timeout. The period doubles with each failure
until a block transfer succeeds. It ends early if the member was down, and answers a probe again.
"""
MAX_AVOID_S = 60.0
ERROR_TTL_S = 60.0
"""How long a member's last error is shown to operators."""
MAX_LOST_HEDGES = 3
"""A member that loses this many hedged reads in a row is considered hung."""
HAVE_BATCH = 1024
MAX_PUTS_IN_FLIGHT = 3
"""Batches of small blocks in flight to one member: one is checked with HAVE, one is sent, and one is synced."""
BATCH_TIMEOUT_S = 300.0
"""How long a queued request waits while no other one is answered; enough for one batch on a slow link."""


class Outgoing(NamedTuple):
    """A block to store on a member."""

    cid: CID
    content: Buffer
    earlier: Sequence[CID] | None = None
    """See `Listed`."""


class PeerClient:
    """Another member: its connection pools, its response time, and whether to avoid it for a while."""

    def __init__(
        self, member: Member, caller: Caller, connect: Connect, group: green.Group,
        check_hello: Callable[[Hello], None] = lambda response: None,
    ) -> None:
        self.member = member
        self._caller = caller
        self._connect = connect
        self._check_hello = check_hello
        self.reverse = ReverseConnections()
        self.window = PeerWindow()
        """The number of blocks in flight, sized from the round-trip time of the probes."""
        self._pools = {
            "probe": ConnectionPool(lambda: self._open(HANDSHAKE_S), POOL_SIZES["probe"]),
            "catalog": ConnectionPool(self._open, POOL_SIZES["catalog"]),
            "ledger": ConnectionPool(self._open, POOL_SIZES["ledger"]),
            "learn": ConnectionPool(self._open, POOL_SIZES["learn"]),
            "bulk": ConnectionPool(self._open, MAX_WINDOW, lambda: self.window.size_for(self.member.disks)),
        }
        self._renewals: Batcher[CID, bool] = Batcher(
            group, f"have-{member.name}", lambda cids: self.have("renew", cids), HAVE_BATCH
        )
        self._small_puts: Batcher[SmallBlock, int | None] = Batcher(
            group, f"puts-{member.name}", self.put_missing, block_batch.BATCH_BYTES, MAX_PUTS_IN_FLIGHT,
            weigh=lambda block: block_batch.weight(len(block[1])),
        )
        self.mean_transfer_s = 0.01
        """Moving average of the time to transfer one block, one run or one batch of small blocks."""
        self.in_flight = 0
        self.avoid_until = self._penalized_until = 0.0
        self._avoid_s = AVOID_S
        self._is_down = False
        """Whether the last request in the `probe` pool failed."""
        self._lost_hedges = 0
        self.last_error = ""
        self._error_at = -math.inf
        self.clock_ahead_s = 0.0
        """Its wall clock minus ours, as of the last HELLO."""

    def _open(self, handshake_s: float = CONNECT_S) -> Connection:
        if not self.reverse.should_dial():
            return self._take_reverse()
        try:
            connection = self.dial(handshake_s)
        except errors.P2pfsError:
            if not self.reverse.is_active:
                raise
            return self._take_reverse()
        self.reverse.record_dial()
        return connection

    def _take_reverse(self) -> Connection:
        connection = self.reverse.take(CONNECT_S)
        self._handshake(connection)
        return connection

    def dial(self, handshake_s: float = CONNECT_S) -> Connection:
        """Open a connection outside the pools, which the caller owns. Raises P2pfsError."""
        failure: errors.P2pfsError = errors.Unreachable(f"{self.member.name} has no address")
        for address in self.member.addresses:
            try:
                connection = self._connect(address, self.member.id, handshake_s)
            except errors.P2pfsError as error:
                failure = error
                continue
            self._handshake(connection)
            return connection
        raise failure

    def _handshake(self, connection: Connection) -> None:
        response = hello(connection, self._caller, self._check_hello)
        self.clock_ahead_s = response.time_ms / 1000 - time.time()

    def is_connected(self, pool: str) -> bool:
        """Report whether the named pool has an open connection."""
        return self._pools[pool].is_open

    def read_clock(self, pool: str = "catalog", wait_s: float = 10.0) -> None:
        """Refresh `clock_ahead_s`, which gets stale because connections stay open for days. Raises like `call`."""
        self.call(pool, self._handshake, wait_s)

    def fetch_time_ms(self) -> int:
        """Return the peer's wall-clock time. Raises P2pfsError, but unlike `call` does not then avoid the peer."""
        return self._call_with_retry("probe", lambda it: hello(it, self._caller, self._check_hello).time_ms, CONNECT_S)

    def call[T](self, pool: str, use: Callable[[Connection], T], wait_s: float = 10.0) -> T:
        """Run `use` with a connection from the named pool.

        All requests between members are idempotent, so if an idle connection turns out to be dead, the call is retried
        once on a new one.
        """
        try:
            result = self._call_with_retry(pool, use, wait_s)
        except errors.UnknownVerb:
            raise  # a verb that is newer than the peer, not a failure
        except (errors.Unreachable, errors.DeadlinePassed, errors.IdentityRefused, errors.ProtocolError) as error:
            self._is_down |= pool == "probe"
            self.avoid(str(error))
            raise
        if self._is_down and pool == "probe":  # it is back, and stores that passed it over would need repair
            self._is_down, self.avoid_until, self._avoid_s = False, self._penalized_until, AVOID_S
        return result

    def _call_with_retry[T](self, pool: str, use: Callable[[Connection], T], wait_s: float = 10.0) -> T:
        try:
            return self._call(pool, use, wait_s)
        except _StaleConnection:
            return self._call(pool, use, wait_s, is_fresh=True)

    def _call[T](self, pool: str, use: Callable[[Connection], T], wait_s: float, is_fresh: bool = False) -> T:
        def attempt(connection: Connection, is_reused: bool) -> T:
            try:
                return use(connection)
            except errors.Unreachable as error:
                if is_reused:
                    raise _StaleConnection(str(error)) from None
                raise

        return self._pools[pool].use(attempt, wait_s, is_fresh)

    @property
    def is_avoided(self) -> bool:
        """Whether the peer failed recently, so that others are preferred."""
        return time.monotonic() < self.avoid_until

    @property
    def cost(self) -> float:
        """The estimated seconds to get a block from this peer: its average time multiplied by the queue length."""
        return self.mean_transfer_s * (self.in_flight + 1) + (60.0 if self.is_avoided else 0.0)

    def put_blocks(self, blocks: Sequence[Outgoing]) -> list[PutOutcome]:
        """Store replicas, or blocks of stripes, durably in one request. Raises if it fails as a whole."""
        listing = Listing(Listed(cid, len(content), earlier) for cid, content, earlier in blocks)
        contents = [it.content for it in blocks]

        def send(connection: Connection) -> PutOutcomes:
            # Each piece costs a TLS record and a system call, which is more than a copy of a small block.
            is_batch = len(blocks) > 1 and blocks[0].earlier is None
            head, pieces = listing.to_body(), [b"".join(contents)] if is_batch else contents
            return PutOutcomes.from_body(connection.request_joined(
                PUTBLOCKS.name, len(head), head=head, pieces=pieces, first_byte_s=BULK_TIMEOUT_S
            ))

        outcomes = self._transfer(metrics.BLOCKS_SENT, len(blocks), send)
        if len(outcomes) != len(blocks):
            raise errors.ProtocolError(f"got {len(outcomes)} result lines for {len(blocks)} blocks")
        return outcomes

    def get_blocks(self, mode: ReadMode, cids: Sequence[CID], into: Sequence[memoryview] = ()) -> Sequence[memoryview]:
        """Return the unverified content of each block, which is empty if the peer leaves it out. Raises P2pfsError.

        Each is read into its view, which limits its size. The mode `small` takes no views.
        """
        limits = [min(len(view), wire.MAX_BLOCK) for view in into] or [wire.MAX_SMALL] * len(cids)
        if into and sum(limits) > wire.MAX_RUN:
            half = len(cids) // 2
            return [*self.get_blocks(mode, cids[:half], into[:half]), *self.get_blocks(mode, cids[half:], into[half:])]
        wanted, header_bytes = Wanted(mode, Listing(map(Listed, cids, limits))), block_verbs.LENGTH.size * len(cids)

        def views_for(header: bytes, total: int) -> list[memoryview]:
            lengths = block_verbs.parse_lengths(header, limits, total)
            return [view[:length] for view, length in zip(into, lengths, strict=True)]

        def fetch(connection: Connection) -> Sequence[memoryview]:
            if into:
                return connection.request_scattered(
                    GETBLOCKS.name, mode, body=wanted.body.to_body(), header_bytes=header_bytes, views_for=views_for,
                    first_byte_s=BULK_TIMEOUT_S,
                )
            response = memoryview(connection.call(GETBLOCKS, wanted, BULK_TIMEOUT_S))
            lengths = block_verbs.parse_lengths(bytes(response[:header_bytes]), limits, len(response) - header_bytes)
            bounds = itertools.pairwise(itertools.accumulate(lengths, initial=header_bytes))
            return [response[start:end] for start, end in bounds]

        return self._transfer(metrics.BLOCKS_FETCHED, len(cids), fetch)

    def locate(self, mode: str, cids: Sequence[CID]) -> list[list[str]]:
        """Return the disks of the peer that have each of up to `block_verbs.MAX_LOCATED` blocks."""
        return block_verbs.parse_locations(self._ask_about(LOCATE, mode, cids), len(cids))

    def blocks_behind(self, cid: CID) -> list[CID]:
        """See BEHIND. Its failure is no reason to avoid the peer."""
        return self._call_with_retry("bulk", lambda it: it.call(block_verbs.BEHIND, Cids([cid]), BULK_TIMEOUT_S))

    def cuts_of(self, leaf: CID) -> list[Stripe]:
        """Return the stripes of a leaf that the peer knows to be cut."""
        data = self._ask_about(LOCATE, "cuts", [leaf])
        return stripe_map.cuts_in(CID(DAG_JSON, multihash(SHA2_256, data)), data)

    def _ask_about(self, verb: Verb[Question, bytes], mode: str, cids: Sequence[CID]) -> bytes:
        is_survey = mode in ("count", "index")  # its failure is no reason to avoid the peer
        call = self._call_with_retry if is_survey else self.call
        return call("bulk", lambda it: it.call(verb, Question(mode, Cids(cids)), BULK_TIMEOUT_S))

    def put_replicas(self, blocks: Sequence[SmallBlock]) -> list[PutResult]:
        """Call `put_blocks`, and return the outcomes as `BlockStore.put_many` does."""
        outcomes = self.put_blocks([Outgoing(cid, content) for cid, content in blocks])
        return [it if isinstance(it, errors.P2pfsError) else it[1] for it in outcomes]

    def put_small(self, cid: CID, data: bytes) -> int | None:
        """Renew a small block's lease, or store it and return its token. Concurrent calls are batched."""
        return self._small_puts.submit((cid, data), BATCH_TIMEOUT_S)

    def put_missing(self, blocks: Sequence[SmallBlock]) -> list[PutResult]:
        """Like `put_replicas`, but sends only the blocks that the peer is missing and renews the others' leases."""
        outcomes: list[PutResult] = [None] * len(blocks)
        missing = [index for index, has in enumerate(self.have("renew", [cid for cid, _ in blocks])) if not has]
        if missing:
            put = self.put_replicas([blocks[index] for index in missing])
            for index, outcome in zip(missing, put, strict=True):
                outcomes[index] = outcome
        return outcomes

    def avoid(self, reason: str) -> None:
        """Prefer other peers for a while, longer each time until a transfer succeeds. `peers` reports `reason`."""
        if not self.is_avoided:
            self.avoid_until = time.monotonic() + self._avoid_s
            self._avoid_s = min(MAX_AVOID_S, 2 * self._avoid_s)
        self._record_error(reason)

    def record_transfer_time(self, seconds: float) -> None:
        """Update `mean_transfer_s`."""
        self.mean_transfer_s += (seconds - self.mean_transfer_s) / 8

    def record_lost_hedge(self) -> None:
        """Record that the peer was tried first but lost a hedged read. Only repeated losses make it avoided."""
        self._lost_hedges += 1
        if self._lost_hedges >= MAX_LOST_HEDGES and not self.is_avoided:  # an error that caused them says more
            self.avoid(f"sent none of the last {self._lost_hedges} blocks in time")

    def penalize(self, reason: str) -> None:
        """Avoid the peer for the maximum period, because it misbehaved rather than being slow."""
        self.avoid_until = self._penalized_until = time.monotonic() + MAX_AVOID_S
        self._record_error(reason)

    def _record_error(self, reason: str) -> None:
        self.last_error, self._error_at = reason, time.monotonic()

    @property
    def recent_error(self) -> str:
        """The peer's last error within the past minute, for display; empty if there was none."""
        return self.last_error if time.monotonic() - self._error_at < ERROR_TTL_S else ""

    def _transfer[T](self, counter: metrics.Metric, blocks: int, use: Callable[[Connection], T]) -> T:
        """Run a block transfer, and update the metrics, `mean_transfer_s` and the window."""
        def timed(connection: Connection) -> T:
            sent = time.monotonic()
            try:
                return use(connection)
            finally:
                self.window.record_block(time.monotonic() - sent)

        self.in_flight += 1
        begin = time.monotonic()
        try:
            result = self.call("bulk", timed)
        except errors.P2pfsError as error:
            counter.labels(error.token).inc(blocks)
            raise
        finally:
            self.in_flight -= 1
        self.record_transfer_time(time.monotonic() - begin)
        self._avoid_s = AVOID_S
        self._lost_hedges = 0
        counter.labels("OK").inc(blocks)
        return result

    def have(self, mode: str, cids: list[CID]) -> list[bool]:
        """Return whether the peer has each of up to HAVE_BATCH blocks."""
        return [flag == ord("1") for flag in self._have(mode, cids)]

    def count_copies(self, cids: list[CID]) -> list[int]:
        """Return on how many of its disks the peer has each of up to HAVE_BATCH blocks. Raises P2pfsError."""
        return [max(0, b"0123456789".find(digit)) for digit in self._have("count", cids)]

    def _have(self, mode: str, cids: list[CID]) -> bytes:
        response = self._ask_about(HAVE, mode, cids)
        if len(response) != len(cids):
            raise errors.ProtocolError(f"{self.member.name} answered HAVE of {len(cids)} with {len(response)}")
        return response

    def renew_if_present(self, cid: CID) -> bool:
        """Report whether the peer has the block, and if so renew its lease. Concurrent calls are batched."""
        return self._renewals.submit(cid, BATCH_TIMEOUT_S)

    def retire(self) -> None:
        """Force re-authentication: no connection that is open now is used for another call."""
        for pool in self._pools.values():
            pool.retire()

    def abort(self) -> None:
        """Close every connection, which fails the calls in progress."""
        for pool in self._pools.values():
            pool.abort()


class _StaleConnection(Exception):
    """An idle connection turned out to have been closed by the peer."""


# --- handshake -----------------------------------------------------------------------------------------
# Implements the HELLO handshake, in which both ends of a connection between members identify themselves.

class Caller(NamedTuple):
    """The identity that this node presents in HELLO."""

    id: str
    name: str
    instance: str


def new_instance(now: float) -> str:
    """Return an instance ID of 16 hex digits that sorts by start time: 11 of milliseconds and 5 random ones."""
    return f"{int(now * 1000):011x}"[-11:] + secrets.token_hex(3)[:5]


def hello(connection: Connection, caller: Caller, check: Callable[[Hello], None]) -> Hello:
    """Send HELLO and return the response, unless `check` raises.

    Closes the connection on failure. Raises IdentityRefused, ProtocolError.
    """
    try:
        response = connection.call(HELLO, Greeting(wire.VERSION, caller.id, caller.instance, int(time.time() * 1000)))
        check(response)
        return response
    except BaseException:
        connection.close()
        raise
