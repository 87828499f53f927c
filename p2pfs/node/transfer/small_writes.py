"""Small blocks of one store go on together: one greenlet, one message to each member and one sync for many of them.

Bundles grow with the load: what comes while others are on their way goes with the next.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import block_batch
from p2pfs.node.transfer.buffers import BufferBudget

SMALL_AT_ONCE = 512
SMALL_BYTES_AT_ONCE = 4 * 1024 * 1024
"""Small files, directories and branches in work at once: so many, and so many bytes (or a single one)."""
BUNDLES = 3
"""On their way at once: one is hashed, one travels, one is synced."""
WORTH = 32
"""So many blocks have to wait for a bundle of their own beside others."""


class SmallBlock(NamedTuple):
    """A block of at most `buffers.SMALL` bytes."""

    data: bytes
    cid: CID | None
    """None: a leaf, which gets its name on the way."""
    then: Callable[[CID], None]
    """Called once it is where it belongs."""


class SmallWriteBatcher:
    """What is small in one store. Whoever adds something waits for what was added before, so any number may come."""

    def __init__(
        self, spawn: Callable[[str, Callable[[], None]], None], place: Callable[[Sequence[SmallBlock]], Sequence[CID]]
    ) -> None:
        """`place` puts a bundle where it belongs, or raises; it gets the next ones all the same."""
        self.room = BufferBudget(SMALL_AT_ONCE, SMALL_BYTES_AT_ONCE)
        self._spawn = spawn
        self._place = place
        self._waiting: collections.deque[SmallBlock] = collections.deque()
        self._running = 0

    def add(self, small: SmallBlock) -> None:
        """Take one more, once there is room for it."""
        self.room.enter(len(small.data))
        self._waiting.append(small)
        self._begin()

    def _begin(self) -> None:
        if len(self._waiting) >= (WORTH if self._running else 1) and self._running < BUNDLES:
            self._running += 1
            self._spawn("bundle", self._work)

    def _work(self) -> None:
        bundle = self._next()
        try:
            cids = self._place(bundle) if bundle else ()
        finally:
            for small in bundle:
                self.room.leave(len(small.data))
            self._running -= 1
            self._begin()
        for small, cid in zip(bundle, cids, strict=True):
            small.then(cid)  # last: what it begins wants room as well

    def _next(self) -> list[SmallBlock]:
        """As much as fits into one message."""
        bundle: list[SmallBlock] = []
        left = block_batch.BYTES
        while self._waiting and (left := left - block_batch.weight(len(self._waiting[0].data))) >= 0:
            bundle.append(self._waiting.popleft())
        return bundle
