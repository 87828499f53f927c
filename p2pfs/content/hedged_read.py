"""Reads one block from peers: tries the owners first, hedges slow requests, and finally asks all members."""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from p2pfs import errors, green, metrics
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import multihash
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol.wire import MAX_BLOCK

BLOCK_TIMEOUT_S = TimeLimits().whole_body_s(MAX_BLOCK)
"""The overall deadline for one block, long enough for a slow link. A peer that sends nothing times out in seconds."""
SEARCH_TIMEOUT_S = 20.0
"""The deadline for asking all members."""
SEARCH_FANOUT = 16
HEDGE_MIN_S = 0.2
SLOW_FACTOR = 4
"""A hedged request starts once the first takes longer than HEDGE_MIN_S, and than this many of the peer's usual time."""
HEDGE_MAX_S = 1.5
"""A hedged request starts after this time at the latest."""

Attempt = tuple[memoryview, int]
"""The buffer that an attempt used, and the length of the verified block in it."""


@dataclass
class Suspect:
    """The owner that a run has asked in vain. The blocks of that request share it."""

    peer: PeerClient
    is_late: bool
    """If not, it sent wrong bytes."""
    _has_lost: bool = False

    def record_delivery(self, by: PeerClient | None) -> None:
        """Count a late request as one lost hedge, once another member has delivered one of its blocks."""
        if self.is_late and by is not self.peer and not self._has_lost:
            self._has_lost = True
            self.peer.record_lost_hedge()


class HedgedRead:
    """The read of one block, which tries peers until one delivers it.

    Sequential attempts reuse the caller's buffer. A hedge runs alongside a slow attempt and needs another buffer. It is
    skipped if none is free, so that a read never waits for memory while holding some.
    """

    def __init__(
        self, local: LocalStore, cluster: Cluster, buffers: BufferPool, replicas: int, cid: CID,
        suspect: Suspect | None = None,
    ) -> None:
        """A late `suspect` is asked after the other owners. Any other is asked first, so that it verifies its copy."""
        self._suspect = suspect
        self._local = local
        self._cluster = cluster
        self._buffers = buffers
        self._replicas = replicas
        self._cid = cid
        self._queried: dict[str, errors.P2pfsError | None] = {}
        """Every member that was asked, with its error, if any."""
        self._spare: list[memoryview] = []
        self._extra: list[memoryview] = []
        self._latency_s = 0.0
        self._pending: dict[PeerClient, float] = {}
        """The start time of each request that has neither delivered the block nor failed."""
        self._search: HolderSearch | None = None
        self._is_waiting = False
        """Whether an attempt is waiting for the search to find a holder."""

    def run(self, group: green.Group, view: memoryview, local_corrupt: bool) -> int:
        """Read the verified block into `view` and return its length. `local_corrupt` means the local replica was
        corrupt.

        Raises NotFound, Unavailable, Corrupt (all replicas are damaged), DeadlinePassed.
        """
        self._spare = [view]
        try:
            winner, length = green.race(
                group, f"get-{self._cid}", self._attempts(group), self._hedge_s, BLOCK_TIMEOUT_S
            )
            if winner is not view:
                view[:length] = winner[:length]
            for peer, start in self._pending.items():
                if time.monotonic() - start >= HEDGE_MIN_S:
                    peer.record_lost_hedge()
            return length
        except errors.NotFound:  # the last attempt failed, or there was no peer to try
            if (moved := self._read_moved(view, local_corrupt)) is not None:
                return moved
            raise self._final_error(local_corrupt) from None
        finally:
            if self._search is not None:
                self._search.close()
            for buffer in self._extra:
                self._buffers.release(buffer)

    def _attempts(self, group: green.Group) -> Iterator[Callable[[], Attempt] | None]:
        """Yield attempts, the most promising first. Yields None while no further attempt can start."""
        owners = self._cluster.owner_peers(self._cid.shard, self._replicas)
        for number in range(len(owners)):
            while not self._has_buffer():
                yield None
            peer = min(owners, key=self._rank)
            owners.remove(peer)
            if number:
                metrics.HEDGES.inc()
            self._latency_s = peer.mean_transfer_s
            self._pending[peer] = time.monotonic()  # before the timer for the hedge starts
            yield functools.partial(self._attempt, self._spare.pop(), peer)
        self._search = HolderSearch(self._cluster, self._cid, self._queried, group)
        while not self._search.is_exhausted:
            if self._is_waiting or not self._has_buffer():
                yield None
            else:
                self._is_waiting = True
                yield functools.partial(self._attempt, self._spare.pop(), None)

    def _rank(self, peer: PeerClient) -> tuple[bool, int, float]:
        turn = 0 if self._suspect is None or peer is not self._suspect.peer else 1 if self._suspect.is_late else -1
        return peer.is_avoided, turn, peer.cost

    def _read_moved(self, view: memoryview, local_corrupt: bool) -> int | None:
        """Try the owners once more, since rebalancing may have moved the block to one that was already asked."""
        if not local_corrupt and len(view) >= MAX_BLOCK and self._local.have([self._cid.multihash])[0]:
            with contextlib.suppress(errors.NotFound, errors.Corrupt):
                return self._local.read(self._cid.multihash, view)
        for peer in self._cluster.owner_peers(self._cid.shard, self._replicas):
            if isinstance(self._queried.get(peer.member.id), errors.NotFound):
                with contextlib.suppress(errors.P2pfsError):
                    if peer.have("check", [self._cid])[0]:
                        return self._get(peer, view)
        return None

    def _has_buffer(self) -> bool:
        """Return whether a buffer is available: one left by a failed attempt, or a free one from the pool."""
        if not self._spare and (extra := self._buffers.try_acquire()) is not None:
            self._extra.append(extra)
            self._spare.append(extra)
        return bool(self._spare)

    def _hedge_s(self) -> float:
        return min(HEDGE_MAX_S, max(HEDGE_MIN_S, SLOW_FACTOR * self._latency_s))

    def _attempt(self, buffer: memoryview, peer: PeerClient | None) -> Attempt:
        """Fetch the block from `peer` or, without one, from the next holder that the search finds."""
        try:
            length = self._get(peer, buffer) if peer else self._get_from_holder(buffer)
        except errors.P2pfsError as error:
            # One attempt's error, such as a timeout, is not the result of the read. `_final_error` builds that error.
            self._spare.append(buffer)
            raise errors.NotFound(str(error)) from None
        if self._suspect is not None:
            self._suspect.record_delivery(by=peer)
        return buffer, length

    def _get_from_holder(self, buffer: memoryview) -> int:
        assert self._search is not None
        try:
            peer = self._search.next()
        finally:
            self._is_waiting = False
        try:
            return self._get(peer, buffer)
        except errors.NotFound:
            peer.avoid(f"claimed to have {self._cid}, and did not send it")
            raise

    def _get(self, peer: PeerClient, buffer: memoryview) -> int:
        self._queried[peer.member.id] = None
        self._pending.setdefault(peer, time.monotonic())
        try:
            length = len(peer.get_blocks("search", [self._cid], [buffer])[0])
            self._pending.pop(peer, None)  # a peer may be asked twice at once: as an owner and as a search result
            if self._verify(buffer, length):
                return length
            length = len(peer.get_blocks("verify", [self._cid], [buffer])[0])
            if self._verify(buffer, length):
                return length
            metrics.BLOCKS_CORRUPT.inc()
            peer.penalize(f"sent wrong bytes for {self._cid}")
            raise errors.Corrupt(f"{peer.member.name} sent bytes that are not {self._cid}")
        except errors.P2pfsError as error:
            self._pending.pop(peer, None)
            self._queried[peer.member.id] = error
            raise

    def _verify(self, buffer: memoryview, length: int) -> bool:
        with buffer[:length] as data:
            return self._local.run(multihash.matches, self._cid.multihash, data)

    def _final_error(self, local_corrupt: bool) -> errors.P2pfsError:
        """Build the final error, which says which members were asked and how they responded.

        It is NotFound only if every member has looked on all its disks.
        """
        cluster, queried = self._cluster, self._queried
        missing = [id for id, error in queried.items() if isinstance(error, errors.NotFound)]
        corrupt = [id for id, error in queried.items() if isinstance(error, errors.Corrupt)]
        unresponsive = [id for id in queried if id not in missing and id not in corrupt]
        absent = [member.name for member in cluster.dead_members()]
        text = f"{self._cid}: this node and {len(missing)} of {cluster.size - 1} other members do not have it"
        if unresponsive:
            text += f"; no answer from {cluster.names(unresponsive)}"
        if absent:
            text += f"; not asked, since they are dead: {', '.join(absent)}"
        if short := [it.id for it in cluster.members() if it.is_reachable and (it.absent_disks or it.fault)]:
            text += f"; a disk is missing or has failed on {cluster.names(short)}"
        if corrupt or local_corrupt:
            where = cluster.names(corrupt + [cluster.id] * local_corrupt)
            return errors.Corrupt(f"{text}; damaged replicas on: {where}")
        is_certain = len(missing) >= cluster.size - 1 and not cluster.may_hide_blocks
        return errors.NotFound(text) if is_certain else errors.Unavailable(text)


class HolderSearch:
    """Sends HAVE to all members that were not asked yet, a few at a time, until the read ends."""

    def __init__(
        self, cluster: Cluster, cid: CID, queried: dict[str, errors.P2pfsError | None], group: green.Group
    ) -> None:
        self._cid = cid
        self._queried = queried
        self._group = group
        self._holders: list[PeerClient] = []
        self._changed = green.Event()
        self._deadline = time.monotonic() + SEARCH_TIMEOUT_S
        # A member whose link has just come back counts as unreached until the next probe.
        peers = [*cluster.live_peers(), *map(cluster.peer, cluster.unreached)]
        self._unqueried = [peer for peer in peers if peer.member.id not in queried]
        self._outstanding = len(self._unqueried)
        """The number of members that have not responded yet."""
        self._query_next(SEARCH_FANOUT)

    def _query_next(self, count: int) -> None:
        batch, self._unqueried = self._unqueried[:count], self._unqueried[count:]
        for peer in batch:
            self._group.spawn(f"have-{peer.member.name}", self._query, peer)

    def _query(self, peer: PeerClient) -> None:
        self._queried[peer.member.id] = None
        try:
            if peer.have("check", [self._cid])[0]:
                self._holders.append(peer)
            else:
                self._queried[peer.member.id] = errors.NotFound("does not have it")
        except errors.P2pfsError as error:
            self._queried[peer.member.id] = error
        finally:
            self._outstanding -= 1
            self._changed.set()
        self._query_next(1)

    @property
    def is_exhausted(self) -> bool:
        """Whether no untried holder is left, and no further response is expected."""
        return not self._holders and (not self._outstanding or time.monotonic() > self._deadline)

    def next(self) -> PeerClient:
        """Wait for untried holders, and return the cheapest. Raises NotFound."""
        while not self._holders:
            if self.is_exhausted:
                raise errors.NotFound("nobody has it")
            self._changed.wait(max(0.0, self._deadline - time.monotonic()))
            self._changed.clear()
        best = min(self._holders, key=lambda peer: peer.cost)
        self._holders.remove(best)
        return best

    def close(self) -> None:
        """Send no more requests. Pending ones may finish, because cancelling one would cost a new connection."""
        self._outstanding -= len(self._unqueried)
        self._unqueried = []
