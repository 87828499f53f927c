"""Decides how far ahead of its consumer a read in order fetches blocks."""

import time

from p2pfs.content.reading.runs import RUN_BLOCKS
from p2pfs.disks.buffers import BufferPool
from p2pfs.net.pacing.spool import Spool
from p2pfs.protocol.wire import MAX_RUN

GROWTH = 2
"""The window grows by this many blocks with each one that is consumed."""
HORIZON_S = 2.0
"""A read that is resumed for a slow client starts with as many blocks as the client has taken in this time."""


class ReadAhead:
    """The window of one reader. It serves one read at a time.

    What was fetched for a client who turns out to be slow moves to the spool. So the window starts with one block,
    unless the spool has memory for a run, and the client has asked for no more than that or has shown its pace. Or
    unless the node has `[storage] disks`, where each short run would cost as many seeks as a whole one.
    """

    def __init__(
        self, pool: BufferPool, spool: Spool | None = None, length: int | None = None, client_key: str | None = None,
        has_disks: bool = False,
    ) -> None:
        """`length` is the number of bytes that the client has asked for. `client_key` is for `BufferPool.share_for`."""
        self.buffers = pool.share_for(client_key)
        self.key = client_key or str(id(self))
        self.pending = 0
        """The blocks that are fetched or on their way, including the one that is being consumed."""
        self._spool = spool
        self._starts_whole = has_disks or (length is not None and length <= MAX_RUN)
        self._run_blocks = min(RUN_BLOCKS, self.buffers.limit)
        """A run of default leaves takes at most half of the buffers, so that the next one is fetched meanwhile."""
        self._size = 1
        self._consumed = 0
        self._started = 0.0
        self._is_stopped = False

    def start(self) -> None:
        """Begin a read."""
        now, size = time.monotonic(), RUN_BLOCKS if self._starts_whole else 1
        if self._is_stopped:
            size = max(1, min(RUN_BLOCKS, int(self._consumed * HORIZON_S / max(now - self._started, 0.001))))
        self._size = size if self._spool and self._spool.has_memory_for(MAX_RUN) else 1
        self.pending, self._consumed, self._started, self._is_stopped = 0, 0, now, False

    @property
    def next_run(self) -> int:
        """How many more blocks to fetch now. It waits for room, because longer runs cost less."""
        room = min(self._run_blocks, self._size - self.pending)
        return room if room >= min(self._run_blocks, 2 * self._size // 3) else 0

    def advance(self, limit: int) -> None:
        """Record that a block was consumed."""
        self.pending -= 1
        if not self._is_stopped:
            self._consumed += 1
            self._size = min(limit, self._size + GROWTH)

    def stop(self) -> bool:
        """Prefetch nothing more in this read. Return whether there are blocks after the current one."""
        if not self._is_stopped:
            self._consumed += self.pending
        self._size, self._is_stopped = 1, True
        return self.pending > 1
