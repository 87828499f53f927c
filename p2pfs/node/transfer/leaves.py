"""Ingests the leaves of one file, from a descriptor or a stream. `chunking.py` chooses their boundaries.

Each leaf has its own greenlet, which waits for native threads and peers. The buffers they hold bound the concurrency. A
leaf is read once, and from the same buffer it is hashed for its CID, written to disk, sent to peers and added to the
file's plain SHA-256. That last hash must be computed in order, so the leaves of a file form a chain.
"""

from __future__ import annotations

from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.core.ipld.balanced import INLINE_BYTES, BalancedLayout, Block, Link, small_file
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import of_zeros
from p2pfs.core.ipld.sha256 import sha256
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.store.blocks.jobs import ZEROS, Taken, read_range
from p2pfs.tree import Unread

ZEROS_PER_YIELD = 256
"""The number of leaves of a hole to process before yielding to other greenlets."""
HASH_BATCH_SIZE = 6
"""The most waiting leaves that one job adds to the file's SHA-256. Hashing is idle between jobs."""


class _Turn:
    """One leaf's position in the chain."""

    def __init__(self) -> None:
        self.over = green.Event()
        self.next: _Turn | None = None
        self.unhashed: memoryview | None = None
        """The data of a stored leaf, until it is added to the file's SHA-256."""

    def take_unhashed(self) -> list[memoryview]:
        """Take the unhashed data of this leaf and of the leaves directly after it.

        A leaf returns its buffer before being hashed only if it has failed, which also fails the file.
        """
        found: list[memoryview] = []
        turn: _Turn | None = self
        while turn is not None and turn.unhashed is not None and len(found) < HASH_BATCH_SIZE:
            found.append(turn.unhashed)
            turn.unhashed, turn = None, turn.next
        return found


class FileIngest:
    """Assembles one file from its leaves, in order, from any source."""

    def __init__(
        self, ingest: Ingest, wants_sha256: bool, may_fail: bool = False, attributes: bytes = b""
    ) -> None:
        """With `may_fail`, a read error in the source fails only this file, not the whole ingest.

        `attributes` is the result of `unixfs.encode_attributes`, or empty.
        """
        self.ingest = ingest
        self._attributes = attributes
        self._inline: bytes | None = None
        """The whole content of a file that is inlined in its root."""
        self._may_fail = may_fail
        self._unread: errors.Refused | None = None
        self._bytes = 0
        self._blocks = 0
        self._layout = BalancedLayout(ingest.profile, attributes)
        self._sha256 = sha256() if wants_sha256 else None
        self._last = _Turn()
        self._last.over.set()
        self.size = 0
        self.read_here: metrics.Traffic | None = None
        """The counter for bytes that the node reads from the file itself, which no connection counts."""

    def add(self, view: memoryview, length: int, source: tuple[int, int] | None = None) -> None:
        """Add the next leaf, `length` bytes in a pool buffer, and take ownership of that buffer.

        With `source` = (descriptor, offset), the bytes have yet to be read from there.
        """
        if self._attributes and not self.size and length <= INLINE_BYTES:  # a first leaf this short is the whole file
            self._keep_inline(view, length, source)
            return
        self.size += length
        self.ingest.spawn("leaf", self._leaf, view, length, source, *self._line_up())

    def _line_up(self) -> tuple[green.Event, _Turn]:
        """Extend the chain. Returns the event that the new position waits for, and that position."""
        before = self._last
        self._last = before.next = _Turn()
        return before.over, self._last

    def _keep_inline(self, view: memoryview, length: int, source: tuple[int, int] | None) -> None:
        with view[:length] as data:
            if source is not None:
                self._read(source, data)
            self._inline = bytes(data)
        self.ingest.buffers.give(view)
        self.size = length
        if self._unread is None:
            self._count(length)
            if self._sha256 is not None:
                self._sha256.update(self._inline)

    def _leaf(
        self, view: memoryview, length: int, source: tuple[int, int] | None, turn: green.Event, mine: _Turn
    ) -> None:
        ingest = self.ingest
        try:
            ingest.check()
            with view[:length] as data:
                taken = self._take(data, source)
                if taken is not None:
                    cid = ingest.place_leaf(data, taken)
                    self._blocks += 1
                    mine.unhashed = data[:]
                ingest.await_turn(turn)
                if self._unread is not None:
                    return
                if self._sha256 is not None and (leaves := mine.take_unhashed()):
                    ingest.local.run(_hash_all, self._sha256.update, leaves)
            self._add(Link(cid, length, length))
        finally:
            mine.over.set()
            ingest.buffers.give(view)

    def repeat_zeros(self, count: int) -> None:
        """Repeat the preceding all-zero leaf of a hole `count` times, without replicating it again."""
        self.size += count * self.ingest.profile.chunk_bytes
        self.ingest.spawn("zeros", self._zeros, count, *self._line_up())

    def _zeros(self, count: int, turn: green.Event, mine: _Turn) -> None:
        ingest, length = self.ingest, self.ingest.profile.chunk_bytes
        cid = CID(RAW, of_zeros(ingest.profile.hash_code, length))
        try:
            ingest.await_turn(turn)
            for number in range(count):
                if self._sha256 is not None:
                    ingest.local.run(self._sha256.update, ZEROS[:length])
                elif not number % ZEROS_PER_YIELD:
                    green.sleep(0)
                ingest.check()
                ingest.blocks += 1
                self._blocks += 1
                self._add(Link(cid, length, length))
        finally:
            mine.over.set()

    def _take(self, data: memoryview, source: tuple[int, int] | None) -> Taken | None:
        """Read and hash a leaf. Returns None on a tolerated read error; later replication errors fail the ingest."""
        try:
            return None if self._unread else self.ingest.take(data, source)
        except errors.Refused as error:
            if source is None or not self._may_fail or isinstance(error, errors.Busy):
                raise
            self._unread = self._unread or error
            return None

    def _read(self, source: tuple[int, int], data: memoryview) -> None:
        """Read in a separate job, so that an error can be attributed to the source file."""
        try:
            self.ingest.local.run(read_range, *source, data)
        except errors.Refused as error:
            self._unread = self._unread or error

    def _add(self, leaf: Link) -> None:
        self._count(leaf.size)
        self._place(self._layout.add(leaf))

    def _count(self, length: int) -> None:
        self.ingest.bytes += length
        self._bytes += length
        if self.read_here is not None:
            self.read_here.received_bytes += length

    def _place(self, branches: list[Block]) -> None:
        self._blocks += len(branches)
        self.ingest.place_branches(branches)

    def wait(self) -> None:
        """Wait until all leaves so far are stored. Raises the first error, or Unread if only this file failed."""
        self.ingest.await_turn(self._last.over)
        if self._unread is not None:
            raise Unread(str(self._unread)) from self._unread

    def finish(self) -> tuple[Link, str | None]:
        """Return the file's link, and its plain SHA-256 in hex if that was requested."""
        self.wait()
        if self._inline is None:
            link, blocks = self._layout.finish()
        else:
            link, block = small_file(self._inline, self._attributes, self.ingest.profile.hash_code)
            blocks = [block]
        self._place(blocks)
        return link, self._sha256.digest().hex() if self._sha256 else None

    def drop(self) -> None:
        """Remove this file from the ingest's totals. None of its leaves may still be in flight."""
        self.ingest.bytes -= self._bytes
        self.ingest.blocks -= self._blocks


def _hash_all(update: Callable[[memoryview], None], leaves: list[memoryview]) -> None:
    for leaf in leaves:
        update(leaf)
