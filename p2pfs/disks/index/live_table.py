"""Collects the live set (the blocks that pins reference) during an audit, spilling to disk if it outgrows memory.

Blocks are partitioned into 256 buckets by the first byte of the digest. A bucket covers 16 shards.
Records of 46 bytes are buffered in memory up to a limit, and then all are appended to one file per bucket, such as
`bucket-3f`. On a full disk they stay in memory beyond the limit, because the audit may be about to free space. Blocks
with a 64-byte digest have longer records and 256 buffers and files of their own, such as `bucket-13f`.

Nothing is synced. The files of an earlier table are removed, unless the caller has their lengths and checksums.
"""

import contextlib
import itertools
import math
import os
import re
import struct
import threading
import zlib
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import xxhash

from p2pfs.disks.datadir import write_all
from p2pfs.disks.index.live_block import LiveBlock, new_live_block
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS

PARTITIONS = 256
SHARDS_PER_PARTITION = SHARDS // PARTITIONS
_RECORDS = {34: struct.Struct(">34sHI?HB??"), 66: struct.Struct(">66sHI?HB??")}
"""The packed form of a `LiveBlock`, by the length of its multihash."""
_FORMATS = tuple(_RECORDS.values())
_UNPACK = {fmt.size: fmt.unpack for fmt in _FORMATS}
_SPLIT = {fmt: re.compile(b"(?s).{%d}" % fmt.size).findall for fmt in _FORMATS}
_BUFFERS = PARTITIONS * len(_FORMATS)
"""The number of record buffers and files: one per bucket for the first record format, then for the second."""
_MAX_SIZE = 2**32 - 1
_MAX_REPLICAS = 2**16 - 1
_READ_RECORDS = 16384
_READ_BYTES = 1024 * 1024
_MAX_SEARCHED = 32
"""For up to this many blocks, searching a bucket's bytes is faster than unpacking all its records."""

Flushed = list[tuple[int, int]]
"""The length and the CRC-32 of each file."""


class Excerpt(NamedTuple):
    """The records that were added to a table between two positions."""

    begin: Sequence[int]
    end: Sequence[int]
    digest: int
    """A checksum of the records. They may be copied for months, and a flipped bit would get a live block collected."""


class LiveTable:
    """The live blocks of one catalog walk. Calls block. One thread uses it, but any may call `shard` and `find`."""

    def __init__(
        self, folder: str | os.PathLike[str], memory_bytes: int = 32 * 1024 * 1024, flushed: Flushed | None = None
    ) -> None:
        """`folder` is used exclusively and created on demand. Raises OSError if it lacks what was `flushed`."""
        self._folder = os.fspath(folder)
        self._lock = threading.Lock()
        self._limit_bytes: float = memory_bytes
        self._buffers = [bytearray() for _ in range(_BUFFERS)]
        self._buffered_bytes = 0
        self._written = [0] * _BUFFERS
        self._crcs = [0] * _BUFFERS
        self._split: tuple[object, list[list[bytearray]]] = (None, [])
        """The bucket that `records` read last: its number and length, and its records by format and shard."""
        if flushed is None:
            self._remove_files()
        for index, (length, crc) in enumerate(flushed or ()):
            if length:
                self._adopt(index, length, crc)

    def _adopt(self, index: int, length: int, crc: int) -> None:
        self._written[index] = length
        for start in range(0, length, _READ_BYTES):
            data = self._read(index, start, min(start + _READ_BYTES, length))
            self._crcs[index] = zlib.crc32(data, self._crcs[index])
        if self._crcs[index] != crc:
            raise OSError(f"{self._path(index)} does not match its checksum")
        os.truncate(self._path(index), length)

    def flush(self) -> Flushed | None:
        """Write all records to the files, for a later table to go on from. Returns None if the disk refuses."""
        with self._lock:
            if self._limit_bytes < math.inf:
                self._spill()
            return None if self._buffered_bytes else list(zip(self._written, self._crcs, strict=True))

    @property
    def size(self) -> int:
        """The number of records, including duplicates."""
        return sum(length // _FORMATS[index // PARTITIONS].size for index, length in enumerate(self.position()))

    def add(self, live_blocks: Iterable[LiveBlock]) -> None:
        """Add blocks, which may repeat. A disk error only increases memory use.

        Sizes above 4 GiB, which only an incorrect catalog record can claim, are clamped. Raises ValueError for an
        identity hash, which no store can hold.
        """
        with self._lock:
            self._add(live_blocks)

    def _add(self, live_blocks: Iterable[LiveBlock]) -> None:
        for live in live_blocks:
            block = live.block
            fmt = _RECORDS.get(len(block))
            if fmt is None or not block[0]:
                raise ValueError(f"{block.hex()} names no stored block")
            try:
                record = fmt.pack(*live)
            except struct.error:
                record = pack(live)
            self._buffers[block[2] + (PARTITIONS if fmt is _FORMATS[1] else 0)] += record
            self._buffered_bytes += fmt.size
            if self._buffered_bytes > self._limit_bytes:
                self._spill()

    def position(self) -> Sequence[int]:
        """Return the current end position, for use with `since`."""
        return array("I", (self._written[index] + len(self._buffers[index]) for index in range(_BUFFERS)))

    def since(self, begin: Sequence[int]) -> Excerpt:
        """Return the excerpt that was added since a position. Raises OSError."""
        end = self.position()
        return Excerpt(begin, end, self._digest(begin, end))

    def copy(self, source: LiveTable, excerpt: Excerpt) -> Excerpt | None:
        """Append a range of another table's records. Return their range here, or None if the source is damaged."""
        begin = self.position()
        try:
            if source._digest(excerpt.begin, excerpt.end) != excerpt.digest:
                return None
            for index, records in source._between(excerpt.begin, excerpt.end):
                self._buffers[index] += records
                self._buffered_bytes += len(records)
                if self._buffered_bytes > self._limit_bytes:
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
        for index, (start, stop, written) in enumerate(zip(begin, end, self._written, strict=True)):
            if start < stop:
                buffered = self._buffers[index][max(0, start - written) : max(0, stop - written)]
                yield index, self._read(index, start, min(stop, written)) + buffered

    def _spill(self) -> None:
        try:
            os.makedirs(self._folder, 0o700, exist_ok=True)
            for index in range(_BUFFERS):
                self._append(index)
        except OSError:
            # Stop spilling: retrying for every block would take longer than the walk itself.
            self._limit_bytes = math.inf

    def _append(self, index: int) -> None:
        buffered = self._buffers[index]
        if not buffered:
            return
        truncate = 0 if self._written[index] else os.O_TRUNC  # an earlier table may have left the file
        fd = os.open(self._path(index), os.O_WRONLY | os.O_CREAT | os.O_APPEND | truncate, 0o600)
        try:
            with memoryview(buffered) as view:
                write_all(fd, view)
        finally:
            os.close(fd)
        # Update the length last, so that a partial write is never read and its records stay in memory.
        self._written[index] += len(buffered)
        self._crcs[index] = zlib.crc32(buffered, self._crcs[index])
        self._buffered_bytes -= len(buffered)
        self._buffers[index] = bytearray()

    def partition(self, number: int) -> dict[Multihash, LiveBlock]:
        """Return a bucket's blocks without duplicates, each with its highest requested replica count.

        A block is a branch if any of its records says so. Raises OSError if spilled records cannot be read.
        """
        return by_block(self.demands(number))

    def demands(self, number: int) -> list[LiveBlock]:
        """Return a bucket's distinct records as they were added, before a fallback applies. Raises OSError."""
        return list(map(new_live_block, dict.fromkeys(self._records(number))))

    def shard(self, shard: int) -> dict[Multihash, LiveBlock]:
        """Like `partition`, for one shard. Reading a bucket's shards one after another costs one read of the bucket."""
        if not (packed := self._packed_shard(shard)):
            return {}
        records = itertools.chain.from_iterable(fmt.iter_unpack(it) for fmt, it in packed)
        return by_block(list(map(new_live_block, dict.fromkeys(records))))

    def shards(self) -> set[int]:
        """Return the shards that may have blocks. It reads no file, and names every shard of a large bucket."""
        shards: set[int] = set()
        with self._lock:
            for index, (written, buffered) in enumerate(zip(self._written, self._buffers, strict=True)):
                if written or buffered:
                    size, first = _FORMATS[index // PARTITIONS].size, index % PARTITIONS * SHARDS_PER_PARTITION
                    is_large = written or len(buffered) > _MAX_SEARCHED * size
                    offsets = range(SHARDS_PER_PARTITION) if is_large else (it >> 4 for it in buffered[3::size])
                    shards.update(first + it for it in offsets)
        return shards

    def differing_shards(self, other: LiveTable) -> set[int]:
        """Return the shards in which the tables have other blocks, or other demands for one. Raises OSError."""
        return {
            shard_of(live.block) for number in {it // SHARDS_PER_PARTITION for it in self.shards() | other.shards()}
            for live in set(self.demands(number)) ^ set(other.demands(number))
        }

    def records(self, shard: int) -> list[bytes]:
        """Return the packed records of a shard, which may repeat. Raises OSError."""
        return [it for fmt, records in self._packed_shard(shard) for it in _SPLIT[fmt](records)]

    def _packed_shard(self, shard: int) -> list[tuple[struct.Struct, bytearray]]:
        with self._lock:
            return self._split_shard(*divmod(shard, SHARDS_PER_PARTITION))

    def _split_shard(self, number: int, offset: int) -> list[tuple[struct.Struct, bytearray]]:
        length = sum(self._written[number::PARTITIONS]) + sum(map(len, self._buffers[number::PARTITIONS]))
        if not length:
            return []
        if self._split[0] != (version := (number, length)):
            split = [[bytearray() for _ in range(SHARDS_PER_PARTITION)] for _ in _FORMATS]
            self._split = (None, [])
            for fmt, records in self._packed(number):
                shards = split[_FORMATS.index(fmt)]
                for record in _SPLIT[fmt](records):
                    shards[record[3] >> 4] += record
            self._split = (version, split)
        return [(fmt, shards[offset]) for fmt, shards in zip(_FORMATS, self._split[1], strict=True) if shards[offset]]

    def find(self, number: int, blocks: Collection[Multihash]) -> dict[Multihash, LiveBlock]:
        """Like `partition`, but only for the given blocks, and much faster. Raises OSError."""
        with self._lock:
            records = self._records(number) if len(blocks) > _MAX_SEARCHED else self._search(number, blocks)
            found = {record for record in records if record[0] in blocks}
        return by_block(list(map(new_live_block, found)))

    def look_up(self, blocks: Collection[Multihash]) -> dict[Multihash, LiveBlock]:
        """Like `find`, for blocks of any buckets."""
        partitions: dict[int, set[Multihash]] = {}
        for block in blocks:
            partitions.setdefault(block[2], set()).add(block)
        return {block: live for it in partitions.items() for block, live in self.find(*it).items()}

    def batches(self, max_records: int) -> Iterator[list[int]]:
        """Yield the non-empty buckets in groups of at most `max_records` records. A larger bucket forms its own group.
        """
        batch: list[int] = []
        records = 0
        for number in range(PARTITIONS):
            size = sum(
                (self._written[index] + len(self._buffers[index])) // fmt.size
                for index, fmt in self._buffer_formats(number)
            )
            if batch and size and records + size > max_records:
                yield batch
                batch, records = [], 0
            if size:
                batch.append(number)
                records += size
        if batch:
            yield batch

    def _records(self, number: int) -> Iterator[tuple[Any, ...]]:
        return itertools.chain.from_iterable(fmt.iter_unpack(records) for fmt, records in self._packed(number))

    def _search(self, number: int, blocks: Iterable[Multihash]) -> Iterator[tuple[Any, ...]]:
        for fmt, records in self._packed(number):
            for block in blocks:
                offset = -1
                while (offset := records.find(block, offset + 1)) >= 0:
                    if not offset % fmt.size:
                        yield fmt.unpack_from(records, offset)

    def _packed(self, number: int) -> Iterator[tuple[struct.Struct, bytes | bytearray]]:
        for index, fmt in self._buffer_formats(number):
            written, step = self._written[index], _READ_RECORDS * fmt.size
            for start in range(0, written, step):
                yield fmt, self._read(index, start, min(start + step, written))
            if self._buffers[index]:
                yield fmt, self._buffers[index]

    @staticmethod
    def _buffer_formats(number: int) -> Iterator[tuple[int, struct.Struct]]:
        return zip(range(number, _BUFFERS, PARTITIONS), _FORMATS, strict=True)

    def _read(self, index: int, start: int, stop: int) -> bytes:
        if start >= stop:
            return b""
        with open(self._path(index), "rb", buffering=0) as file:
            data = os.pread(file.fileno(), stop - start, start)
        if len(data) != stop - start:
            raise OSError(f"{self._path(index)} has {start + len(data)} bytes, and {self._written[index]} were written")
        return data

    def _path(self, index: int) -> str:
        return os.path.join(self._folder, f"bucket-{index:02x}")

    def close(self) -> None:
        """Drop all records and remove the files, ignoring disk errors."""
        with self._lock:
            self._buffers = [bytearray() for _ in range(_BUFFERS)]
            self._buffered_bytes = 0
            self._written = [0] * _BUFFERS
            self._split = (None, [])
            self._remove_files()

    def _remove_files(self) -> None:
        if not os.path.isdir(self._folder):
            return
        for index in range(_BUFFERS):
            with contextlib.suppress(OSError):
                os.unlink(self._path(index))
        with contextlib.suppress(OSError):  # the directory may contain unrelated files
            os.rmdir(self._folder)


def pack(live: LiveBlock) -> bytes:
    """Return a block's record, with values that are too large clamped."""
    clamped = live._replace(
        replicas=min(live.replicas, _MAX_REPLICAS), size=min(live.size, _MAX_SIZE),
        fallback=min(live.fallback, _MAX_REPLICAS),
    )
    return _RECORDS[len(live.block)].pack(*clamped)


def unpack(records: Iterable[bytes]) -> list[LiveBlock]:
    """Reverse `pack`. Raises KeyError for a wrong length."""
    return [new_live_block(_UNPACK[len(it)](it)) for it in records]


def by_block(live_blocks: list[LiveBlock]) -> dict[Multihash, LiveBlock]:
    """Merge the records of each block, and decide whether its fallback replicas apply."""
    result = {live.block: live for live in live_blocks}
    if len(result) < len(live_blocks):
        for live in live_blocks:
            if (other := result[live.block]) is not live:
                result[live.block] = live.merged(other)
    result.update([(block, live.with_fallback()) for block, live in result.items() if live.fallback])
    return result
