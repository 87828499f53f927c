"""Reads one block from peers: tries the owners first, hedges slow requests, and finally asks all members."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator

from p2pfs import errors, green, metrics
from p2pfs.core.ipld import multihash
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol.wire import MAX_BLOCK
from p2pfs.net.stream import Limits
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import Peer
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.local_store import LocalStore

BLOCK_S = Limits().whole_body_s(MAX_BLOCK)
"""The overall deadline for one block, long enough for a slow link. A peer that sends nothing times out in seconds."""
SEARCH_S = 20.0
"""The deadline for asking all members."""
SEARCH_FANOUT = 16
HEDGE_MIN_S = 0.2
"""A hedged request starts once the first takes longer than this, and longer than 4 times the peer's usual latency."""
HEDGE_MAX_S = 1.5
"""A hedged request starts after this time at the latest."""

Attempt = tuple[memoryview, int]
"""The buffer that an attempt used, and the length of the verified block in it."""


class HedgedRead:
    """The read of one block, which tries peers until one delivers it.

    Sequential attempts reuse the caller's buffer. A hedge runs alongside a slow attempt and needs another buffer. It is
    skipped if none is free, so that a read never waits for memory while holding some.
    """

    def __init__(self, local: LocalStore, cluster: Cluster, buffers: BufferPool, copies: int, cid: CID) -> None:
        self._local = local
        self._cluster = cluster
        self._buffers = buffers
        self._copies = copies
        self._cid = cid
        self._asked: dict[str, errors.P2pfsError | None] = {}
        """Every member that was asked, with its error, if any."""
        self._spare: list[memoryview] = []
        self._extra: list[memoryview] = []
        self._usual_s = 0.0
        self._pending: dict[Peer, float] = {}
        """The start time of each request that has neither delivered the block nor failed."""
        self._search: Search | None = None
        self._is_waiting = False
        """Whether an attempt is waiting for the search to find a holder."""

    def run(self, group: green.Group, view: memoryview, was_here: bool) -> int:
        """Read the verified block into `view` and return its length. `was_here` means the local replica was corrupt.

        Raises NotFound, Corrupt (all replicas are damaged), DeadlinePassed.
        """
        self._spare = [view]
        try:
            winner, length = green.race(group, f"get-{self._cid}", self._attempts(group), self._hedge_s, BLOCK_S)
            if winner is not view:
                view[:length] = winner[:length]
            for peer, begun in self._pending.items():
                if time.monotonic() - begun >= HEDGE_MIN_S:
                    peer.lost_to_a_hedge()
            return length
        except errors.NotFound:  # the last attempt failed, or there was no peer to try
            raise self._nobody(was_here) from None
        finally:
            if self._search is not None:
                self._search.close()
            for buffer in self._extra:
                self._buffers.give(buffer)

    def _attempts(self, group: green.Group) -> Iterator[Callable[[], Attempt] | None]:
        """Yield attempts, the most promising first. Yields None while no further attempt can start."""
        owners = self._cluster.owner_peers(self._cid.shard, self._copies)
        for number in range(len(owners)):
            while not self._has_buffer():
                yield None
            peer = min(owners, key=lambda peer: peer.cost)
            owners.remove(peer)
            if number:
                metrics.HEDGES.inc()
            self._usual_s = peer.answer_s
            yield functools.partial(self._attempt, self._spare.pop(), peer)
        self._search = Search(self._cluster, self._cid, self._asked, group)
        while not self._search.is_over:
            if self._is_waiting or not self._has_buffer():
                yield None
            else:
                self._is_waiting = True
                yield functools.partial(self._attempt, self._spare.pop(), None)

    def _has_buffer(self) -> bool:
        """Return whether a buffer is available: one left by a failed attempt, or a free one from the pool."""
        if not self._spare and (extra := self._buffers.try_take()) is not None:
            self._extra.append(extra)
            self._spare.append(extra)
        return bool(self._spare)

    def _hedge_s(self) -> float:
        return min(HEDGE_MAX_S, max(HEDGE_MIN_S, 4 * self._usual_s))

    def _attempt(self, buffer: memoryview, peer: Peer | None) -> Attempt:
        """Fetch the block from `peer` or, without one, from the next holder that the search finds."""
        try:
            return buffer, self._get(peer, buffer) if peer else self._get_found(buffer)
        except errors.P2pfsError as error:
            # One attempt's error, such as a timeout, is not the result of the read. `_nobody` builds that error.
            self._spare.append(buffer)
            raise errors.NotFound(str(error)) from None

    def _get_found(self, buffer: memoryview) -> int:
        assert self._search is not None
        try:
            peer = self._search.next()
        finally:
            self._is_waiting = False
        try:
            return self._get(peer, buffer)
        except errors.NotFound:
            peer.avoid(f"said that it has {self._cid}, and did not send it")
            raise

    def _get(self, peer: Peer, buffer: memoryview) -> int:
        self._asked[peer.member.id] = None
        self._pending[peer] = time.monotonic()
        try:
            length = peer.get_block(self._cid, buffer)
            self._pending.pop(peer, None)  # a peer may be asked twice at once: as an owner and as a search result
            if self._is_right(buffer, length):
                return length
            length = peer.get_block(self._cid, buffer, is_doubted=True)
            if self._is_right(buffer, length):
                return length
            metrics.BLOCKS_CORRUPT.inc()
            peer.accuse(f"sent wrong bytes for {self._cid}")
            raise errors.Corrupt(f"{peer.member.name} sent bytes that are not {self._cid}")
        except errors.P2pfsError as error:
            self._pending.pop(peer, None)
            self._asked[peer.member.id] = error
            raise

    def _is_right(self, buffer: memoryview, length: int) -> bool:
        with buffer[:length] as data:
            return self._local.run(multihash.matches, self._cid.multihash, data)

    def _nobody(self, was_here: bool) -> errors.P2pfsError:
        """Build the final error, which says which members were asked and how they responded."""
        cluster, asked = self._cluster, self._asked
        lacking = [id for id, error in asked.items() if isinstance(error, errors.NotFound)]
        damaged = [id for id, error in asked.items() if isinstance(error, errors.Corrupt)]
        silent = [id for id in asked if id not in lacking and id not in damaged]
        absent = [member.name for member in cluster.absent()]
        text = f"{self._cid}: this node and {len(lacking)} of {cluster.size - 1} other members do not have it"
        if silent:
            text += f"; no answer from {cluster.names(silent)}"
        if absent:
            text += f"; not asked, since they are dead: {', '.join(absent)}"
        if damaged or was_here:
            where = cluster.names(damaged + [cluster.id] * was_here)
            return errors.Corrupt(f"{text}; damaged replicas on: {where}")
        return errors.NotFound(text)


class Search:
    """Sends HAVE to all members that were not asked yet, a few at a time, until the read ends."""

    def __init__(
        self, cluster: Cluster, cid: CID, asked: dict[str, errors.P2pfsError | None], group: green.Group
    ) -> None:
        self._cid = cid
        self._asked = asked
        self._group = group
        self._found: list[Peer] = []
        self._news = green.Event()
        self._end = time.monotonic() + SEARCH_S
        self._open = [peer for peer in cluster.live_peers() if peer.member.id not in asked]
        self._questions = len(self._open)
        """The number of members that have not responded yet."""
        self._ask_next(SEARCH_FANOUT)

    def _ask_next(self, count: int) -> None:
        batch, self._open = self._open[:count], self._open[count:]
        for peer in batch:
            self._group.spawn(f"have-{peer.member.name}", self._ask, peer)

    def _ask(self, peer: Peer) -> None:
        self._asked[peer.member.id] = None
        try:
            if peer.have("check", [self._cid])[0]:
                self._found.append(peer)
            else:
                self._asked[peer.member.id] = errors.NotFound("does not have it")
        except errors.P2pfsError as error:
            self._asked[peer.member.id] = error
        finally:
            self._questions -= 1
            self._news.set()
        self._ask_next(1)

    @property
    def is_over(self) -> bool:
        """Whether no untried holder is left, and no further response is expected."""
        return not self._found and (not self._questions or time.monotonic() > self._end)

    def next(self) -> Peer:
        """Wait for untried holders, and return the cheapest. Raises NotFound."""
        while not self._found:
            if self.is_over:
                raise errors.NotFound("nobody has it")
            self._news.wait(max(0.0, self._end - time.monotonic()))
            self._news.clear()
        best = min(self._found, key=lambda peer: peer.cost)
        self._found.remove(best)
        return best

    def close(self) -> None:
        """Send no more requests. Pending ones may finish, because cancelling one would cost a new connection."""
        self._questions -= len(self._open)
        self._open = []
