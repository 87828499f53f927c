"""Collects the live set (the blocks that pins reference) during an audit, spilling to disk if it outgrows memory.

Blocks are partitioned into 256 buckets by the first byte of the digest. A bucket covers 16 shards and is the unit that
an audit compares with the disk. Records of 41 bytes are buffered in memory up to a limit, and then all are appended to
one file per bucket, such as `bucket-3f`. On a full disk they stay in memory beyond the limit, because the audit may be
about to free space. Blocks with a 64-byte digest have longer records and 256 buffers and files of their own, such as
`bucket-13f`.

An inventory is valid only while the process runs: nothing is synced, and the files of an earlier one are removed.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import struct
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import xxhash

from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.repair.audit import Live
from p2pfs.store.datadir import write_all

BUCKETS = 256
_RECORDS = {34: struct.Struct(">34sHI?"), 66: struct.Struct(">66sHI?")}
"""The packed form of a `Live`, by the length of its multihash."""
_SHAPES = tuple(_RECORDS.values())
_PILES = BUCKETS * len(_SHAPES)
"""The number of record buffers and files: one per bucket for the first record format, then for the second."""
_MAX_SIZE = 2**32 - 1
_MAX_COPIES = 2**16 - 1
_FEW = 32
"""For up to this many blocks, searching a bucket's bytes is faster than unpacking all its records."""


class Excerpt(NamedTuple):
    """The records that were added to an inventory between two positions."""

    begin: Sequence[int]
    end: Sequence[int]
    digest: int
    """A checksum of the records. They may be copied for months, and a flipped bit would get a live block collected."""


class Inventory:
    """The live blocks found by one catalog walk. Calls block, and only one thread may use it at a time."""

    def __init__(self, folder: str | os.PathLike[str], memory_bytes: int = 32 * 1024 * 1024) -> None:
        """`folder` is used exclusively and created on demand. Old bucket files in it are deleted. Raises OSError."""
        self._folder = os.fspath(folder)
        self._limit_bytes: float = memory_bytes
        self._waiting = [bytearray() for _ in range(_PILES)]
        self._waiting_bytes = 0
        self._written = [0] * _PILES
        self._remove_files()

    def add(self, lives: Iterable[Live]) -> None:
        """Add blocks, which may repeat. A disk error only increases memory use.

        Sizes above 4 GiB, which only an incorrect catalog record can claim, are clamped. Raises ValueError for an
        identity hash, which no store can hold.
        """
        for live in lives:
            block = live.block
            shape = _RECORDS.get(len(block))
            if shape is None or not block[0]:
                raise ValueError(f"{block.hex()} names no stored block")
            try:
                record = shape.pack(*live)
            except struct.error:
                _, copies, size, is_branch = live
                record = shape.pack(block, min(copies, _MAX_COPIES), min(size, _MAX_SIZE), is_branch)
            self._waiting[block[2] + (BUCKETS if shape is _SHAPES[1] else 0)] += record
            self._waiting_bytes += shape.size
            if self._waiting_bytes > self._limit_bytes:
                self._spill()

    def position(self) -> Sequence[int]:
        """Return the current end position, for use with `since`."""
        return array("I", (self._written[pile] + len(self._waiting[pile]) for pile in range(_PILES)))

    def since(self, begin: Sequence[int]) -> Excerpt:
        """Return the excerpt that was added since a position. Raises OSError."""
        end = self.position()
        return Excerpt(begin, end, self._digest(begin, end))

    def copy(self, source: Inventory, excerpt: Excerpt) -> Excerpt | None:
        """Append an excerpt of another inventory and return its location here, or None if the source is damaged."""
        begin = self.position()
        try:
            if source._digest(excerpt.begin, excerpt.end) != excerpt.digest:
                return None
            for pile, records in source._between(excerpt.begin, excerpt.end):
                self._waiting[pile] += records
                self._waiting_bytes += len(records)
                if self._waiting_bytes > self._limit_bytes:
                    self._spill()
        except OSError:
            return None
        return Excerpt(begin, self.position(), excerpt.digest)

    def _digest(self, begin: Sequence[int], end: Sequence[int]) -> int:
        digest = xxhash.xxh3_64()
        for _, records in self._between(begin, end):
            digest.update(records)
        return digest.intdigest()

    def _between(self, begin: Sequence[int], end: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        for pile, (start, stop, written) in enumerate(zip(begin, end, self._written, strict=True)):
            if start < stop:
                waiting = self._waiting[pile][max(0, start - written) : max(0, stop - written)]
                yield pile, self._read(pile, start, min(stop, written)) + waiting

    def _spill(self) -> None:
        try:
            os.makedirs(self._folder, 0o700, exist_ok=True)
            for pile in range(_PILES):
                self._append(pile)
        except OSError:
            # Stop spilling: retrying for every block would take longer than the walk itself.
            self._limit_bytes = math.inf

    def _append(self, pile: int) -> None:
        waiting = self._waiting[pile]
        if not waiting:
            return
        begin = 0 if self._written[pile] else os.O_TRUNC  # an earlier inventory may have left the file
        fd = os.open(self._path(pile), os.O_WRONLY | os.O_CREAT | os.O_APPEND | begin, 0o600)
        try:
            with memoryview(waiting) as view:
                write_all(fd, view)
        finally:
            os.close(fd)
        # Update the length last, so that a partial write is never read and its records stay in memory.
        self._written[pile] += len(waiting)
        self._waiting_bytes -= len(waiting)
        self._waiting[pile] = bytearray()

    def bucket(self, number: int) -> dict[Multihash, Live]:
        """Return a bucket's blocks without duplicates, each with its highest requested replica count.

        A block is a branch if any of its records says so. Raises OSError if spilled records cannot be read.
        """
        lives = list(map(Live._make, dict.fromkeys(self._records(number))))
        found = {live.block: live for live in lives}
        if len(found) < len(lives):
            for live in lives:
                found[live.block] = _merged(live, found[live.block])
        return found

    def find(self, number: int, blocks: Collection[Multihash]) -> dict[Multihash, Live]:
        """Like `bucket`, but only for the given blocks, and much faster. Raises OSError."""
        found: dict[Multihash, Live] = {}
        for record in self._records(number) if len(blocks) > _FEW else self._search(number, blocks):
            if record[0] in blocks:
                live = Live._make(record)
                found[live.block] = _merged(live, found.get(live.block, live))
        return found

    def slices(self, most: int) -> Iterator[list[int]]:
        """Yield the non-empty buckets in groups of at most `most` records. A larger bucket forms its own group."""
        gathered: list[int] = []
        records = 0
        for number in range(BUCKETS):
            size = sum(
                (self._written[pile] + len(self._waiting[pile])) // shape.size for pile, shape in self._piles(number)
            )
            if gathered and size and records + size > most:
                yield gathered
                gathered, records = [], 0
            if size:
                gathered.append(number)
                records += size
        if gathered:
            yield gathered

    def _records(self, number: int) -> Iterator[tuple[Any, ...]]:
        return itertools.chain.from_iterable(shape.iter_unpack(records) for shape, records in self._packed(number))

    def _search(self, number: int, blocks: Iterable[Multihash]) -> Iterator[tuple[Any, ...]]:
        for (shape, records), block in itertools.product(self._packed(number), blocks):
            at = -1
            while (at := records.find(block, at + 1)) >= 0:
                if not at % shape.size:
                    yield shape.unpack_from(records, at)

    def _packed(self, number: int) -> Iterator[tuple[struct.Struct, bytes | bytearray]]:
        for pile, shape in self._piles(number):
            if self._written[pile]:
                yield shape, self._read(pile, 0, self._written[pile])
            if self._waiting[pile]:
                yield shape, self._waiting[pile]

    @staticmethod
    def _piles(number: int) -> Iterator[tuple[int, struct.Struct]]:
        return zip(range(number, _PILES, BUCKETS), _SHAPES, strict=True)

    def _read(self, pile: int, start: int, stop: int) -> bytes:
        if start >= stop:
            return b""
        with open(self._path(pile), "rb", buffering=0) as file:
            data = os.pread(file.fileno(), stop - start, start)
        if len(data) != stop - start:
            raise OSError(f"{self._path(pile)} has {start + len(data)} bytes, and {self._written[pile]} were written")
        return data

    def _path(self, pile: int) -> str:
        return os.path.join(self._folder, f"bucket-{pile:02x}")

    def close(self) -> None:
        """Drop all records and remove the files, ignoring disk errors."""
        self._waiting = [bytearray() for _ in range(_PILES)]
        self._waiting_bytes = 0
        self._written = [0] * _PILES
        self._remove_files()

    def _remove_files(self) -> None:
        if not os.path.isdir(self._folder):
            return
        for pile in range(_PILES):
            with contextlib.suppress(OSError):
                os.unlink(self._path(pile))
        with contextlib.suppress(OSError):  # the directory may contain unrelated files
            os.rmdir(self._folder)


def _merged(live: Live, other: Live) -> Live:
    """Merge two records of the same block."""
    block, copies, size, is_branch = live
    return Live(block, max(copies, other.copies), max(size, other.size), is_branch or other.is_branch)
