"""Reads stored files by whole leaves: ahead of a sequential reader, and small ones together with their neighbours."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from p2pfs import errors
from p2pfs.client.mount.blocks import Blocks
from p2pfs.client.mount.nodes import Attributes, Chunk, File
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.dag import Span
from p2pfs.core.protocol import block_batch, wire

WINDOW_BYTES = wire.MAX_RUN
"""A file's leaves are looked up, and fetched ahead, in ranges of this size, which the node reads as one run."""
WINDOWS_AHEAD = 2
SEQUENTIAL_BYTES = 512 * 1024
"""A reader is sequential once it has read this much without a larger jump. The kernel's reads may arrive reordered."""


class Neighbours:
    """Small files that were listed together, and fit into one request."""

    def __init__(self) -> None:
        self._cids: list[CID] = []
        self._weight = 0
        self._misses = 0

    def add(self, file: StoredFile) -> Neighbours:
        """Add a file if it is small, and return the group for the next one."""
        if not 0 < file.size <= wire.MAX_SMALL:
            return self
        weight = block_batch.weight(file.size)
        file.neighbours = group = self if self._weight + weight <= block_batch.BATCH_BYTES else Neighbours()
        group._cids.append(file.cid)
        group._weight += weight
        return group

    def note_miss(self, blocks: Blocks) -> None:
        """Fetch all if this is not a single read. Later misses mean that the cache cannot hold what is being read."""
        self._misses += 1
        if self._misses % 16 == 2:
            blocks.prefetch(self._cids)
            branches = [(it, blocks.cache.get(it.multihash)) for it in self._cids if not it.is_leaf]
            blocks.prefetch(
                branch.child(cid, hash) for cid, block in branches if block for hash, *_ in branch.links_of(cid, block)
            )


class StoredFile(File):
    """A UnixFS file."""

    __slots__ = ("_ahead", "_blocks", "_position", "_streak", "cid", "neighbours")

    def __init__(self, blocks: Blocks, attributes: Attributes, cid: CID, size: int) -> None:
        super().__init__(attributes, cid.multihash, size)
        self.cid = cid
        self.neighbours: Neighbours | None = None
        self._blocks = blocks
        self._position = self._streak = self._ahead = 0

    def read(self, start: int, stop: int) -> Iterator[Chunk]:
        """Yield the verified bytes of a range."""
        blocks = self._blocks
        if not self.cid.is_leaf:
            self._read_ahead(start, stop)
        for window in range(start // WINDOW_BYTES, (stop - 1) // WINDOW_BYTES + 1):
            for span in self._spans(window):
                if span.offset < stop and start < span.offset + span.length:
                    if (block := blocks.cache.get(span.cid.multihash)) is None:
                        if self.neighbours is not None:
                            self.neighbours.note_miss(blocks)
                        block = blocks.leaf(self.cid, span)
                    yield dag.span_payload(span, block)[max(0, start - span.offset) : stop - span.offset]

    def _spans(self, window: int) -> list[Span]:
        if branch.is_plain(self.cid):
            return [Span(self.cid, 0, self.size, 0, self.size)]
        return self._blocks.spans.get_or_fetch((self.cid, window), partial(self._find_spans, window * WINDOW_BYTES))

    def _find_spans(self, start: int) -> list[Span]:
        if dag.file_size(self.cid, self._blocks.load(self.cid)) != self.size:
            raise errors.Corrupt(f"{self.cid} does not have the {self.size} bytes with which it is listed")
        return list(dag.spans(self._blocks.load, self.cid, start, start + WINDOW_BYTES))

    def _read_ahead(self, start: int, stop: int) -> None:
        """Threads may race here, which can only cost or save a request."""
        if abs(start - self._position) > SEQUENTIAL_BYTES:
            self._streak = self._ahead = 0
        streak, self._streak, self._position = self._streak, self._streak + stop - start, stop
        if streak >= SEQUENTIAL_BYTES:
            reach = min(2 * streak, WINDOWS_AHEAD * WINDOW_BYTES, self._blocks.cache_bytes // 4)
            last = min(stop + reach, self.size - 1) // WINDOW_BYTES
            first, self._ahead = max(self._ahead, stop // WINDOW_BYTES), max(self._ahead, last + 1)
            for window in range(first, last + 1):
                self._blocks.in_background(partial(self._prefetch, window))

    def _prefetch(self, window: int) -> None:
        self._blocks.prefetch_leaves(self.cid, [it for it in self._spans(window) if it.offset >= self._position])
