"""Tracks the read-ahead window of a reader that consumes blocks in order."""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import green
from p2pfs.core.ipld.cid import CID
from p2pfs.node.transfer.buffers import Buffers

PAUSE_S = 1.0
"""A reader that pauses for this long releases its prefetched blocks, if others are waiting for buffers."""


class Wanted(NamedTuple):
    """A block to fetch, and the member to ask first if that is known."""

    cid: CID
    holder: str | None


class Prefetch(NamedTuple):
    """A block being fetched. Wait for `done`; `outcome` then holds its length or an error."""

    view: memoryview
    done: green.Event
    outcome: list[int | BaseException]


class ReadAhead:
    """The blocks that were prefetched for one reader, and those still to fetch."""

    def __init__(self, blocks: Iterable[Wanted], buffers: Buffers) -> None:
        self.buffers = buffers
        self._source = iter(blocks)
        self._refetch: list[Wanted] = []
        self.window: collections.deque[tuple[Wanted, Prefetch]] = collections.deque()
        self.paused_at = math.inf
        """When the reader was given the block that it is still processing."""

    def next(self) -> Wanted | None:
        """Return the next block to fetch, or None at the end."""
        return self._refetch.pop() if self._refetch else next(self._source, None)

    def shed(self, now: float) -> list[Prefetch]:
        """If the reader is paused, remove and return all blocks but its current one. They are fetched again later."""
        if now - self.paused_at < PAUSE_S:
            return []
        shed = []
        while len(self.window) > 1:
            wanted, prefetch = self.window.pop()
            self._refetch.append(wanted)
            shed.append(prefetch)
        return shed
