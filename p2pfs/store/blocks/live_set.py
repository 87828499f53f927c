"""What the catalog wants, gathered block by block while an audit walks it: too much for memory, so on disk if need be.

256 buckets by the first byte of the digest, each one of the parts that an audit compares with the disk (16 shards).
Records wait in memory, 41 bytes each, up to a limit; then all of them are appended to one file a bucket, `bucket-3f`. A
full disk must not stop the audit, which may be about to make room: then they stay in memory, over the limit.

Blocks with a digest of 64 bytes have longer records, and lists and files of their own: 256 more, `bucket-13f`.

An inventory is of use as long as the process runs: nothing is synced, and files of an earlier one are removed.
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
"""The fields of a `Live`, by the length of its block's name."""
_SHAPES = tuple(_RECORDS.values())
_PILES = BUCKETS * len(_SHAPES)
"""Lists and files of records: those of the first shape for each bucket, then those of the next."""
_MAX_SIZE = 2**32 - 1
_MAX_COPIES = 2**16 - 1
_FEW = 32
"""To search the bytes of a bucket for so many blocks takes less time than to go through its records once."""


class Excerpt(NamedTuple):
    """What was entered in an inventory between two of its positions."""

    begin: Sequence[int]
    end: Sequence[int]
    digest: int
    """Of its records, which may be copied for months: what a flipped bit hid would be collected."""


class Inventory:
    """The live blocks of one walk. Blocking; for one thread at a time."""

    def __init__(self, folder: str | os.PathLike[str], memory_bytes: int = 32 * 1024 * 1024) -> None:
        """`folder` is for this alone; it is made when it is needed, and its bucket files go now. Raises OSError."""
        self._folder = os.fspath(folder)
        self._limit_bytes: float = memory_bytes
        self._waiting = [bytearray() for _ in range(_PILES)]
        self._waiting_bytes = 0
        self._written = [0] * _PILES
        self._remove_files()

    def add(self, lives: Iterable[Live]) -> None:
        """Enter blocks; one may come any number of times. An error of the disk only costs memory.

        Sizes beyond 4 GiB, which only a false catalog record claims, are kept as that. Raises ValueError for a block
        that no store can hold: an identity hash.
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
        """How far it is filled."""
        return array("I", (self._written[pile] + len(self._waiting[pile]) for pile in range(_PILES)))

    def since(self, begin: Sequence[int]) -> Excerpt:
        """What was entered since a position. Raises OSError."""
        end = self.position()
        return Excerpt(begin, end, self._digest(begin, end))

    def copy(self, source: Inventory, excerpt: Excerpt) -> Excerpt | None:
        """Enter an excerpt of another one; where it is here. None: it is damaged there."""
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
            # From now on without a limit: to try again with each block would take longer than the walk.
            self._limit_bytes = math.inf

    def _append(self, pile: int) -> None:
        waiting = self._waiting[pile]
        if not waiting:
            return
        begin = 0 if self._written[pile] else os.O_TRUNC  # what an earlier one could not remove
        fd = os.open(self._path(pile), os.O_WRONLY | os.O_CREAT | os.O_APPEND | begin, 0o600)
        try:
            with memoryview(waiting) as view:
                write_all(fd, view)
        finally:
            os.close(fd)
        # Only now: what a failed attempt wrote is never read, and is still in memory.
        self._written[pile] += len(waiting)
        self._waiting_bytes -= len(waiting)
        self._waiting[pile] = bytearray()

    def bucket(self, number: int) -> dict[Multihash, Live]:
        """The blocks of a bucket, each once: with the most copies that were asked for, as a branch if it ever was one.

        Raises OSError when what was written cannot be read.
        """
        lives = list(map(Live._make, dict.fromkeys(self._records(number))))
        found = {live.block: live for live in lives}
        if len(found) < len(lives):
            for live in lives:
                found[live.block] = _merged(live, found[live.block])
        return found

    def find(self, number: int, blocks: Collection[Multihash]) -> dict[Multihash, Live]:
        """Of the blocks of a bucket these alone, as `bucket` gives them, in a fraction of its time. Raises OSError."""
        found: dict[Multihash, Live] = {}
        for record in self._records(number) if len(blocks) > _FEW else self._search(number, blocks):
            if record[0] in blocks:
                live = Live._make(record)
                found[live.block] = _merged(live, found.get(live.block, live))
        return found

    def slices(self, most: int) -> Iterator[list[int]]:
        """The buckets that hold something, several together as long as they are of fewer than `most` records."""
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
        """Forget everything and remove the files, if the disk lets us."""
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
        with contextlib.suppress(OSError):  # somebody has put something into it
            os.rmdir(self._folder)


def _merged(live: Live, other: Live) -> Live:
    """What two records want of a block together."""
    block, copies, size, is_branch = live
    return Live(block, max(copies, other.copies), max(size, other.size), is_branch or other.is_branch)
