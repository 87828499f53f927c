"""Tracks the read-ahead window of a reader that consumes blocks in order."""

from __future__ import annotations

import collections
from typing import NamedTuple

from p2pfs import green
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.transfer.buffers import Buffers
from p2pfs.node.transfer.fetch_block import Holder

GROWTH = 2
"""The window starts with one block, and grows by this many with each block that is consumed."""


class Wanted(NamedTuple):
    """A block to fetch, and where to look first if that is known."""

    cid: CID
    holder: Holder | None


class Prefetch(NamedTuple):
    """A block being fetched. Wait for `done`; `outcome` then holds its length or an error."""

    view: memoryview
    done: green.Event
    outcome: list[int | BaseException]


class ReadAhead:
    """The blocks that were prefetched for one reader. It serves one read at a time.

    The window starts small, so that little is fetched for a client who turns out to be slow.
    """

    def __init__(self, buffers: Buffers) -> None:
        self.buffers = buffers
        self.window: collections.deque[tuple[Wanted, Prefetch]] = collections.deque()
        self.size = 1
        """How many blocks may be in the window."""
        self.holders: dict[Multihash, Holder | None] = {}
        """The result of the last lookup, which outlasts a read because a slow client causes one for each block."""
        self._is_stopped = False

    def start(self) -> None:
        """Begin a read."""
        self.size, self._is_stopped = 1, False

    def grow(self, limit: int) -> None:
        """Record that a block was consumed."""
        if not self._is_stopped:
            self.size = min(limit, self.size + GROWTH)

    def stop(self) -> bool:
        """Prefetch nothing more in this read. Return whether there are blocks after the current one."""
        self.size, self._is_stopped = 1, True
        return len(self.window) > 1
