"""Writes a block to the nodes that own it, falling back to the next-ranked nodes if an owner fails."""

from __future__ import annotations

import collections
import functools
import itertools
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.core.ipld import multihash
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.protocol import block_batch
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import Peer
from p2pfs.node.transfer.buffers import SMALL
from p2pfs.node.transfer.have import ask
from p2pfs.node.transfer.leases import LeaseRenewal
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.base import Outcome
from p2pfs.store.blocks.jobs import Taken

log = logging.getLogger(__name__)

GRACE_S = 1.0
"""After the quorum is durable, a further write gets this long, or GRACE_TIMES its node's usual latency if longer."""
GRACE_TIMES = 8
SLOW_S = 3.0
"""Before the quorum is reached, a write that takes longer than this is hedged to the next-ranked node."""
LOOK_S = 60.0
ASK_FIRST = 8
"""After a member was missing this many consecutive blocks of a store, further blocks are sent without asking first."""


class Copies(NamedTuple):
    """The durable replicas of a block after a write."""

    holders: tuple[str, ...]
    """The ids of the nodes that hold it, at least as many as the quorum."""
    is_new: bool
    """Whether any of them did not have the block before."""


Remember = Callable[[CID, str, int], None]
"""Called with a block, a node id and an age token as soon as a replica is written, even if the write later fails."""


class Expectation:
    """Decides whether a store asks a member before sending a block: only if it had a recent one (docs/COPIES.md).

    New data avoids the extra round trip, and data that is stored again is not sent at all.
    """

    def __init__(self) -> None:
        self._lacked: collections.Counter[str] = collections.Counter()

    def asks(self, id: str) -> bool:
        """Return whether the member may have the next block, so that it is worth asking first."""
        return self._lacked[id] < ASK_FIRST

    def note(self, id: str, had: bool) -> None:
        """Record whether the member already had a block of this store."""
        self._lacked[id] = 0 if had else self._lacked[id] + 1


class _Outcome:
    """The result so far of replicating one block."""

    def __init__(self, cid: CID, remember: Remember) -> None:
        self.cid = cid
        self.holders: list[str] = []
        self.failures: dict[str, errors.P2pfsError] = {}
        self.is_new = False
        self._remember = remember

    def note(self, id: str, token: int | None) -> None:
        """Record a durable replica on this node id. A token means that the replica is new."""
        self.holders.append(id)
        if token is not None:
            self.is_new = True
            self._remember(self.cid, id, token)


@dataclass
class _Put:
    """A write in flight to one node."""

    begun: float
    greenlet: green.Greenlet
    is_slow: bool = False
    """Whether the write is overdue. It is no longer relied on, but still counts if it succeeds."""


class _Filling:
    """Writes one block in parallel to as many nodes as replicas are missing, replacing nodes that fail or hang.

    A hung node delays the block by `SLOW_S`, or by `GRACE_S` if the quorum does not need it, and is then avoided. An
    avoided node is used only as a last resort, so a store pays that delay once and not for every block.
    """

    def __init__(
        self, cluster: Cluster, group: green.Group, outcome: _Outcome, put_at: Callable[[str], int | None],
        wanted: int, quorum: int,
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._outcome = outcome
        self._put_at = put_at
        self._wanted = wanted
        self._quorum = quorum
        done = {*outcome.holders, *outcome.failures}
        self._ranks = [id for id in cluster.willing(outcome.cid.shard) if id not in done]
        self._running: dict[str, _Put] = {}
        self._changed = green.Event()
        self._quorum_at = 0.0
        """When the quorum was reached, or 0 if it has not been."""

    def run(self) -> None:
        """Write until there are `wanted` replicas, or no node is left to try or to wait for."""
        holders = self._outcome.holders
        try:
            while len(holders) < self._wanted:
                if not self._quorum_at and len(holders) >= self._quorum:
                    self._quorum_at = time.monotonic()
                while (id := self._next()) is not None:
                    self._start(id)
                if not self._running:
                    return
                nearest = min(self._due(id, put) for id, put in self._running.items())
                self._changed.wait(min(LOOK_S, max(0.0, nearest - time.monotonic())))
                self._changed.clear()
                self._judge()
        finally:
            # No greenlet may still read the buffer after this method returns or raises.
            if self._running:
                green.end_all([put.greenlet for put in self._running.values()])

    @property
    def can_go_on(self) -> bool:
        """Whether another node should be tried now."""
        return self._next() is not None

    def _next(self) -> str | None:
        """Return the next node to try, if any. Beyond the quorum, avoided nodes are left to the audit."""
        hoped = len(self._outcome.holders) + sum(not put.is_slow for put in self._running.values())
        if hoped >= self._wanted:
            return None
        for id in self._ranks:
            if not self._cluster.is_avoided(id):
                return id
        return self._ranks[0] if self._ranks and hoped < self._quorum else None

    def _start(self, id: str) -> None:
        self._ranks.remove(id)
        self._running[id] = _Put(time.monotonic(), self._group.spawn("put", self._put, id))

    def _put(self, id: str) -> None:
        try:
            self._outcome.note(id, self._put_at(id))
        except errors.P2pfsError as error:
            self._outcome.failures[id] = error
        finally:
            self._running.pop(id, None)
            self._changed.set()

    def _due(self, id: str, put: _Put) -> float:
        """Return when the write becomes overdue, on the monotonic clock."""
        if id == self._cluster.id:
            return float("inf")  # a native job cannot be cancelled, and holds the buffer until it is done
        if self._quorum_at:
            usual_s = self._cluster.peer(id).answer_s
            return max(put.begun, self._quorum_at) + max(GRACE_S, GRACE_TIMES * usual_s)
        return float("inf") if put.is_slow else put.begun + SLOW_S

    def _judge(self) -> None:
        """Handle overdue writes: cancel them if the quorum is reached, and otherwise allow a hedge alongside them."""
        now = time.monotonic()
        for id, put in list(self._running.items()):
            if id not in self._running or now < self._due(id, put):
                continue  # finished in the meantime, or not overdue
            error = errors.DeadlinePassed(f"did not take a block within {now - put.begun:.1f} s")
            if self._quorum_at:
                put.greenlet.kill()
                self._running.pop(id, None)
                self._outcome.failures[id] = error
            put.is_slow = True
            self._cluster.peer(id).avoid(str(error))


class Replicator:
    """Replicates blocks. Each write aims for `wanted` replicas, and fails with fewer than `quorum`."""

    def __init__(self, local: LocalStore, cluster: Cluster, temp: Path | None = None) -> None:
        """`temp` is a directory for data that does not fit in memory."""
        self._local = local
        self._cluster = cluster
        self._group = green.Group("place")
        self._temp = temp
        self.of_buckets = Expectation()
        """Shared by all writes to buckets, because each upload part is a separate store, too short to learn from."""

    def is_mine(self, wanted: int) -> Callable[[Multihash], bool]:
        """Return a predicate for whether this node should hold a block. Native threads may call it."""
        cluster = self._cluster
        return lambda block: cluster.id in cluster.ranks(multihash.shard_of(block))[:wanted]

    def put(
        self, cid: CID, data: memoryview, wanted: int, quorum: int, remember: Remember,
        taken: Taken | None = None, expected: Expectation | None = None,
    ) -> Copies:
        """Store a block durably on `wanted` nodes in rank order, replacing nodes that fail or hang with the next.

        Once `quorum` replicas exist, the rest get only a short grace period (docs/COPIES.md). `taken` is the result of
        an earlier local write, and `expected` is the store's history with each member. Raises TooFewNodes, or NoSpace
        if a node failed for lack of space.
        """
        me = self._cluster.id
        outcome = _Outcome(cid, remember)
        if taken is not None and taken.is_local:
            outcome.note(me, taken.token)
        elif taken is not None and taken.refusal is not None:
            outcome.failures[me] = taken.refusal
        if len(outcome.holders) < wanted:
            expected = expected or Expectation()
            _Filling(
                self._cluster, self._group, outcome, lambda id: self._put_at(id, cid, data, expected), wanted, quorum
            ).run()
        if len(outcome.holders) < quorum:
            raise self._too_few(quorum, outcome)
        return Copies(tuple(outcome.holders), outcome.is_new)

    def put_small(
        self, blocks: Sequence[tuple[CID, memoryview]], wanted: int, quorum: int,
        remember: Remember | None = None, expected: Expectation | None = None,
    ) -> list[Copies | errors.P2pfsError]:
        """Like `put` or `put_everywhere`, for a batch of blocks of at most SMALL bytes. Returns the outcome of each.

        With `expected`, members may first be asked which blocks they are missing. Without `remember`, this method
        itself rolls back a block that fails for lack of space.
        """
        written: dict[str, list[tuple[CID, int]]] = collections.defaultdict(list)
        note = remember or (lambda cid, id, token: written[id].append((cid, token)))
        outcomes = [_Outcome(cid, note) for cid, _ in blocks]
        copies = [wanted if cid.is_leaf else self._cluster.size for cid, _ in blocks]
        self._together([
            partial(self._put_share, id, [blocks[it] for it in share], [outcomes[it] for it in share], expected)
            for id, share in self._shares(blocks, copies, quorum).items()
        ])
        late = [
            _Filling(self._cluster, self._group, outcome, partial(self._put_late, cid, data), most, quorum)
            for (cid, data), outcome, most in zip(blocks, outcomes, copies, strict=True) if len(outcome.holders) < most
        ]
        self._together([filling.run for filling in late if filling.can_go_on])
        results = [
            Copies(tuple(it.holders), it.is_new) if len(it.holders) >= quorum else self._too_few(quorum, it)
            for it in outcomes
        ]
        full = {it.cid for it, result in zip(outcomes, results, strict=True) if isinstance(result, errors.NoSpace)}
        if full:
            self.take_back({id: [row for row in rows if row[0] in full] for id, rows in written.items()})
        return results

    def _shares(
        self, blocks: Sequence[tuple[CID, memoryview]], copies: Sequence[int], quorum: int
    ) -> dict[str, list[int]]:
        """Return the indexes of the blocks for each member. Beyond the quorum, skip avoided members: see `_Filling`."""
        willing = functools.cache(self._cluster.willing)
        is_avoided = functools.cache(self._cluster.is_avoided)
        shares: dict[str, list[int]] = collections.defaultdict(list)
        for number, ((cid, _), most) in enumerate(zip(blocks, copies, strict=True)):
            for rank, id in enumerate(willing(cid.shard)[:most]):
                if rank < quorum or not is_avoided(id):
                    shares[id].append(number)
        return shares

    def _together(self, parts: list[Callable[[], None]]) -> None:
        if not parts:
            return
        running = [self._group.spawn("put-small", part) for part in parts]
        try:
            green.wait(running)
        finally:
            green.end_all(running)

    def _put_share(
        self, id: str, blocks: list[tuple[CID, memoryview]], outcomes: list[_Outcome], expected: Expectation | None
    ) -> None:
        """Write one member's blocks. If it hangs it is avoided: they go elsewhere, or to it again as a last resort."""
        results: Sequence[Outcome]
        try:
            if id == self._cluster.id:
                results = self._local.put_many([(cid.multihash, data) for cid, data in blocks], is_verified=True)
            else:
                results = self._send_share(self._cluster.peer(id), blocks, expected)
        except errors.DeadlinePassed:
            return
        except errors.P2pfsError as error:
            results = [error] * len(blocks)
        for outcome, result in zip(outcomes, results, strict=True):
            if isinstance(result, errors.P2pfsError):
                outcome.failures[id] = result
                continue
            outcome.note(id, result)
            if expected is not None:
                expected.note(id, had=result is None)

    @staticmethod
    def _send_share(
        peer: Peer, blocks: list[tuple[CID, memoryview]], expected: Expectation | None
    ) -> Sequence[Outcome]:
        put = peer.put_lacking if expected is not None and expected.asks(peer.member.id) else peer.put_blocks
        patience_s = max(SLOW_S, GRACE_TIMES * peer.answer_s)
        try:
            with green.deadline(patience_s, "small blocks"):
                return put(blocks)
        except errors.DeadlinePassed:
            peer.avoid(f"did not take {len(blocks)} small blocks within {patience_s:.1f} s")
            raise

    def _put_late(self, cid: CID, data: memoryview, id: str) -> int | None:
        return self._put_at(id, cid, data, Expectation())

    def put_everywhere(
        self, cid: CID, data: memoryview, quorum: int, remember: Remember, expected: Expectation | None = None
    ) -> Copies:
        """Store a branch on every live member, so that each can walk every root locally."""
        is_alone = [*self._cluster.ranks(cid.shard)] == [self._cluster.id]
        taken = self._take(cid, data) if is_alone else None
        return self.put(cid, data, self._cluster.size, quorum, remember, taken, expected)

    def _take(self, cid: CID, data: memoryview) -> Taken:
        """Write to the local disk without spawning a greenlet, when there is no other node."""
        try:
            return Taken(cid.multihash, True, self._local.put(cid.multihash, data, is_verified=True), None)
        except errors.NoSpace as refusal:
            return Taken(cid.multihash, False, None, refusal)

    def _put_at(self, id: str, cid: CID, data: memoryview, expected: Expectation) -> int | None:
        if id == self._cluster.id:
            return self._local.put(cid.multihash, data, is_verified=True)
        peer = self._cluster.peer(id)
        if len(data) <= SMALL:
            return peer.put_small(cid, bytes(data))
        token = None if expected.asks(id) and peer.has_renewed(cid) else peer.put_block(cid, data)
        expected.note(id, had=token is None)
        return token

    def renewal(
        self, wanted: int, every_s: Callable[[], float], fail: Callable[[str, BaseException], None]
    ) -> LeaseRenewal:
        """Return a `LeaseRenewal` that protects a store's blocks until its pin exists."""
        return LeaseRenewal(self._local, self._cluster, wanted, every_s, fail, self._temp)

    def held(self, cids: Sequence[CID], wanted: int) -> set[Multihash]:
        """Return the blocks that at least one of their owners has. This is for dry runs, so no lease is renewed."""
        questions: dict[str, list[Multihash]] = collections.defaultdict(list)
        for cid in cids:
            for id in self._cluster.ranks(cid.shard)[:wanted]:
                questions[id].append(cid.multihash)
        mine = questions.pop(self._cluster.id, [])
        held = set(itertools.compress(mine, self._local.have(mine)))
        answers = ask(self._cluster, "check", questions)
        for id, error in answers.silent.items():
            log.info("dry run: %s: %s", self._cluster.name_of(id), error)
        return held.union(*answers.having.values())

    def take_back(self, written: dict[str, list[tuple[CID, int]]]) -> None:
        """Remove the blocks that a failed store wrote, unless they were renewed since. This is best effort."""
        for id, blocks in written.items():
            try:
                if id == self._cluster.id:
                    self._local.discard([(cid.multihash, token) for cid, token in blocks])
                else:
                    self._take_back_at(self._cluster.peer(id), blocks)
            except errors.P2pfsError as error:
                log.warning("cannot roll back %d blocks at %s: %s", len(blocks), self._cluster.name_of(id), error)

    @staticmethod
    def _take_back_at(peer: Peer, blocks: list[tuple[CID, int]]) -> None:
        for start in range(0, len(blocks), block_batch.MAX_TOKENS):
            body = block_batch.pack_tokens(blocks[start : start + block_batch.MAX_TOKENS])
            peer.call("bulk", lambda connection, body=body: connection.request("DISCARD", body=body))  # type: ignore[misc]

    def _too_few(self, quorum: int, outcome: _Outcome) -> errors.P2pfsError:
        cid, holders, failures = outcome.cid, outcome.holders, outcome.failures
        reasons = "; ".join(f"{self._cluster.name_of(id)}: {error}" for id, error in failures.items())
        absent = [member.name for member in self._cluster.absent()]
        if absent:
            reasons += f"{'; ' if reasons else ''}dead: {', '.join(absent)}"
        if any(isinstance(error, errors.NoSpace) for error in failures.values()):
            return errors.NoSpace(f"{len(holders)} of the {quorum} nodes needed have free space for {cid} ({reasons})")
        return errors.TooFewNodes(
            f"{len(holders)} of the {quorum} nodes needed took {cid} ({reasons}); bring nodes back, "
            "or ask for less with --replicas or [cluster] write_quorum"
        )
