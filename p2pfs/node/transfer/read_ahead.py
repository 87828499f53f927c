"""Blocks that are fetched ahead for one reader, who takes them in order."""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import green
from p2pfs.core.ipld.cid import CID
from p2pfs.node.transfer.buffers import Buffers

PAUSE_S = 1.0
"""A reader that does not ask for the next block for so long lets go of what was fetched ahead, if others want room."""


class Fetched(NamedTuple):
    """A block on its way: wait for `done`, then look for the error."""

    view: memoryview
    done: green.Event
    outcome: list[int | BaseException]


class ReadAhead:
    """What one reader, who takes its blocks in order, has fetched ahead of it."""

    def __init__(self, cids: Iterable[CID], buffers: Buffers) -> None:
        self.buffers = buffers
        self._source = iter(cids)
        self._again: list[CID] = []
        self.waiting: collections.deque[tuple[CID, Fetched]] = collections.deque()
        self.paused_at = math.inf
        """Since when the reader is busy with the block that it was given last."""

    def next(self) -> CID | None:
        """What to fetch next."""
        return self._again.pop() if self._again else next(self._source, None)

    def shed(self, now: float) -> list[Fetched]:
        """If the reader pauses: all but the block that it holds, to be fetched again later."""
        if now - self.paused_at < PAUSE_S:
            return []
        shed = []
        while len(self.waiting) > 1:
            cid, fetched = self.waiting.pop()
            self._again.append(cid)
            shed.append(fetched)
        return shed
