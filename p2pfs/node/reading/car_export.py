"""Reads a DAG as a CARv1 that has every block once, depth first."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterator

from p2pfs.core.ipld import car
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol.wire import MAX_SMALL
from p2pfs.node.reading.read_ahead import ReadAhead
from p2pfs.node.reading.reader import Chunks, Reader


class CarExport:
    """A CAR whose reading can be stopped, and resumed at any offset that has not been released."""

    def __init__(self, reader: Reader, root: CID) -> None:
        self.blocks = 0
        """The number of blocks that were read."""
        self._reader = reader
        self._header = car.header([root])
        self._walk = reader.block_cids(root)
        self._read: collections.deque[tuple[CID, int]] = collections.deque()
        """The blocks that may be needed again, with the offsets of their ends."""
        self._unread: collections.deque[CID] = collections.deque()
        self._start = len(self._header)
        """The offset of the first block that may be needed again."""

    def release(self, offset: int) -> None:
        """Promise not to read before this offset again."""
        while self._read and self._read[0][1] <= offset:
            self._start = self._read.popleft()[1]

    def read(self, offset: int, ahead: ReadAhead) -> Chunks:
        """Yield the CAR from an offset that an earlier read has reached."""
        self.release(offset)
        while self._read:
            self._unread.appendleft(self._read.pop()[0])
            self.blocks -= 1
        if offset < len(self._header):
            yield memoryview(self._header)[offset:]
        position = self._start
        with contextlib.closing(self._reader.in_order(self._cids(), ahead)) as blocks:
            for cid, block in blocks:
                frame = car.frame(cid, block)
                self._read.append((self._unread.popleft(), position + len(frame) + len(block)))
                self.blocks += 1
                is_small = len(block) <= MAX_SMALL  # it then shares a part with its frame
                for piece in [memoryview(frame + block)] if is_small else [memoryview(frame), block]:
                    if position + len(piece) > offset:
                        yield piece[max(0, offset - position) :]
                    position += len(piece)

    def _cids(self) -> Iterator[CID]:
        yield from list(self._unread)
        for cid in self._walk:
            self._unread.append(cid)
            yield cid
