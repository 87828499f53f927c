"""The caches that let `get --update` skip work: the directory blocks that it saw, and the hashes of local files.

There is one file in the user's cache for each download directory and kind. Losing it only slows down the next update.
"""

import contextlib
import hashlib
import os
import struct
from array import array
from collections.abc import Callable, Container, Iterator
from functools import cached_property
from itertools import accumulate, pairwise

import xxhash

from p2pfs.client import file_times, user_cache
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.multihash import Multihash, matches

MAX_BLOCKS_BYTES = 64 * 1024 * 1024
"""Limit in memory and in the user's cache. It is enough for about half a million entries."""
_BLOCKS_MAGIC = b"p2pfs known directories 1\n"
_CHECKSUM_BYTES = 16
_SIZES = struct.Struct("<HII")
_COUNT = struct.Struct("<I")

_Shard = tuple[bytes, bytes]
"""The packed entries below a shard, and the blocks that they were read from."""

TAG_BYTES = 36
"""Length of a tag, which is a zero-padded binary CID. Longer values are hashed."""
_ROW = struct.Struct(f"<QQqq{TAG_BYTES}s")
_HASHES_MAGIC = b"p2pfs known files 2\n"


def _read_file(path: str, max_bytes: int = -1) -> bytes:
    """Return the content of a cache file, or empty bytes if it cannot be read."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(max_bytes)
    return b""


def _write_file(path: str, data: bytes | None) -> None:
    """Write a cache file, or only mark it as used if `data` is None. Errors are ignored."""
    def fill(part: str) -> None:
        with open(part, "wb") as file:
            file.write(data or b"")

    if data is not None:
        user_cache.replace(path, fill)
        return
    with contextlib.suppress(OSError):
        os.utime(path)


class DirectoryCache:
    """A `BlockLoader` that keeps the directory blocks of the last `get`, and the parsed entries of their shards.

    This matters on high-latency connections, and for directories whose many thousands of entries span as many blocks.
    """

    def __init__(self, load: Callable[[CID, Container[Multihash]], bytes], folder: str) -> None:
        """`load` returns a verified block on a cache miss. Its second argument is the set of cached blocks."""
        self._load = load
        self._path = user_cache.path_for(folder, "directories")
        self._blocks: dict[bytes, bytes] = {}
        self._shards: dict[bytes, _Shard] = {}
        self._are_unpacked = False
        """Whether the shards' blocks were added to `_blocks`. They are needed only if something changed."""
        self._bytes = 0
        for name, entries, blocks in _rows(_verified_payload(_read_file(self._path, 2 * MAX_BLOCKS_BYTES))):
            if entries:
                self._shards[name] = entries, blocks
            else:
                self._blocks[name] = blocks
        self._loaded_keys = self._blocks.keys() | self._shards.keys()
        self._used: dict[bytes, bytes] = {}
        self._used_shards: dict[bytes, _Shard] = {}

    def __call__(self, cid: CID) -> bytes:
        """Return a branch block."""
        name = cid.multihash
        block = self._used.get(name) or self._find(cid)
        if name not in self._used and self._has_space(len(block)):
            self._used[name] = block
        return block

    def entries(self, cid: CID) -> Iterator[PBLink]:
        """Return a directory's entries, like `dag.entry_links`."""
        return dag.entry_links(self, cid, self._shard_entries)

    def _shard_entries(self, shard: CID, read: Callable[[BlockLoader], Iterator[PBLink]]) -> list[PBLink]:
        name = shard.multihash
        if cached := self._shards.get(name):
            self._used_shards[name] = cached
            return _unpack(cached[0])
        blocks: dict[bytes, bytes] = {}

        def load(cid: CID) -> bytes:
            return blocks.setdefault(cid.multihash, self._find(cid))

        entries = list(read(load))
        packed = _pack(entries), b"".join(_row(name, b"", block) for name, block in blocks.items())
        if self._has_space(len(packed[0]) + len(packed[1])):
            self._used_shards[name] = packed
        return entries

    def __contains__(self, name: object) -> bool:
        """Return whether the block with this multihash is cached."""
        if name not in self._blocks and not self._are_unpacked:
            self._are_unpacked = True
            for _, blocks in self._shards.values():
                self._blocks.update((name, block) for name, _, block in _rows(blocks))
        return name in self._blocks or name in self._used

    def _find(self, cid: CID) -> bytes:
        block = self._blocks.get(cid.multihash) if cid.multihash in self else None
        return block if block is not None and matches(cid.multihash, block) else self._load(cid, self)

    def _has_space(self, size: int) -> bool:
        self._bytes += size
        return self._bytes <= MAX_BLOCKS_BYTES

    def save(self) -> None:
        """Write the blocks used in this run to the cache."""
        if self._used.keys() | self._used_shards.keys() == self._loaded_keys:
            return _write_file(self._path, None)
        rows = [_row(name, b"", block) for name, block in self._used.items()]
        data = b"".join(rows + [_row(name, *shard) for name, shard in self._used_shards.items()])
        return _write_file(self._path, _BLOCKS_MAGIC + xxhash.xxh3_128_digest(data) + data)


def _verified_payload(data: bytes) -> bytes:
    """Return a cache file's payload if its checksum matches. Parsed entries cannot be verified by block hashes."""
    start = len(_BLOCKS_MAGIC) + _CHECKSUM_BYTES
    checksum = data[len(_BLOCKS_MAGIC) : start]
    is_intact = data.startswith(_BLOCKS_MAGIC) and xxhash.xxh3_128_digest(data[start:]) == checksum
    return data[start:] if is_intact else b""


def _row(name: bytes, entries: bytes, blocks: bytes) -> bytes:
    return _SIZES.pack(len(name), len(entries), len(blocks)) + name + entries + blocks


def _rows(data: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    offset = 0
    while offset < len(data):
        ends = [*accumulate(_SIZES.unpack_from(data, offset), initial=offset + _SIZES.size)]
        yield data[ends[0] : ends[1]], data[ends[1] : ends[2]], data[ends[2] : ends[3]]
        offset = ends[3]


def _pack(entries: list[PBLink]) -> bytes:
    """Pack entries by column, so that a directory of 100,000 entries can be decoded in bulk."""
    hashes, names, sizes = zip(*entries, strict=True) if entries else ((), (), ())
    lengths = array("I", [len(it) for it in (*hashes, *names)])
    return b"".join((_COUNT.pack(len(entries)), array("Q", sizes).tobytes(), lengths.tobytes(), *hashes, *names))


def _unpack(data: bytes) -> list[PBLink]:
    count, = _COUNT.unpack_from(data)
    sizes, lengths = array("Q"), array("I")
    start = _COUNT.size + count * sizes.itemsize
    sizes.frombytes(data[_COUNT.size : start])
    end = start + 2 * count * lengths.itemsize
    lengths.frombytes(data[start:end])
    fields = [data[a:b] for a, b in pairwise(accumulate(lengths, initial=end))]
    return list(zip(fields[:count], fields[count:], sizes, strict=True))


def content_tag(cid: CID, key: bytes = b"") -> bytes:
    """Return a tag that identifies the content of a CID, or its plaintext under a key."""
    name = cid.encode() + key
    if len(name) <= TAG_BYTES:
        return name.ljust(TAG_BYTES, b"\0")
    return hashlib.blake2b(name, digest_size=TAG_BYTES).digest()


class HashCache:
    """The cached hashes of the files below one directory.

    A file counts as unchanged if its inode, size, mtime and ctime are the same. Only files on the directory's own file
    system are cached, and only where those times are proof (`client/file_times.py`). All others are read.
    """

    def __init__(self, folder: str) -> None:
        self._path = user_cache.path_for(folder, "files")
        self._rows: dict[int, tuple[int, int, int, bytes]] = {}
        self._next_rows: dict[int, tuple[int, int, int, bytes]] = {}
        """The rows to save for the next run."""
        self._cutoff_ns = 0
        self._device: int | None = None
        """That of the directory, if its files can be cached."""
        self._header = b""

    def attach(self, fd: int) -> None:
        """Begin with an empty cache, for the file system of the directory `fd`."""
        if file_system := file_times.trusted_id(fd):
            self._device = os.fstat(fd).st_dev
            self._header = _HASHES_MAGIC + file_system + b"\n"

    def load(self, fd: int, may_record: bool) -> None:
        """Load the cache. `fd` is the directory; with `may_record`, it is touched to read the file system's clock."""
        self.attach(fd)
        if self._device is None:
            return
        if may_record:
            self._cutoff_ns = clock_ns(fd) - user_cache.MIN_AGE_NS
        data = _read_file(self._path)
        rows = memoryview(data)[len(self._header) :]
        if data.startswith(self._header) and not len(rows) % _ROW.size:
            self._rows = {inode: (*row,) for inode, *row in _ROW.iter_unpack(rows)}

    def has(self, st: os.stat_result, tag: bytes) -> bool:
        """Return whether the file is known to have this content."""
        row = st.st_size, st.st_mtime_ns, st.st_ctime_ns, tag
        if st.st_dev != self._device or self._rows.get(st.st_ino) != row:
            return False
        self._next_rows[st.st_ino] = row
        return True

    def tag_of(self, st: os.stat_result) -> bytes | None:
        """Return the content that a file is known to have."""
        row = self._rows.get(st.st_ino) if st.st_dev == self._device else None
        return row[3] if row and row[:3] == (st.st_size, st.st_mtime_ns, st.st_ctime_ns) else None

    def knows(self, cid: CID) -> bool:
        """Return whether any file had this content at the last download."""
        return content_tag(cid) in self._tags

    @cached_property
    def _tags(self) -> set[bytes]:
        return {row[3] for row in self._rows.values()}

    def watch(self, fd: int) -> os.stat_result:
        """Return the state of an open file for `add_if_stable`. Call it before reading the file."""
        st = os.fstat(fd)
        if self._is_stable(st) and not file_times.expose_mapped_writes(fd):
            self._cutoff_ns = 0  # the disk fails, so no further file counts as stable
        return st

    def _is_stable(self, st: os.stat_result) -> bool:
        return st.st_ctime_ns < self._cutoff_ns and st.st_dev == self._device

    def add_if_stable(self, st: os.stat_result, tag: bytes) -> None:
        """Record the content of a file that was read after `watch` returned `st`, unless it changed recently."""
        if self._is_stable(st):
            self.add(st, tag)

    def add(self, st: os.stat_result, tag: bytes) -> None:
        """Like `add_if_stable`, but at any age, for a file that no other process could write to."""
        fits = max(abs(st.st_mtime_ns), abs(st.st_ctime_ns)) < 1 << 63  # a row holds the years 1678 to 2262
        if fits and st.st_dev == self._device:
            self._next_rows[st.st_ino] = st.st_size, st.st_mtime_ns, st.st_ctime_ns, tag

    def save(self, before_ns: int | None = None) -> None:
        """Write the cache, omitting files that changed at or after `before_ns`."""
        rows = (
            _ROW.pack(inode, *row) for inode, row in self._next_rows.items() if before_ns is None or row[2] < before_ns
        )
        _write_file(self._path, None if self._next_rows == self._rows else self._header + b"".join(rows))


def clock_ns(fd: int) -> int:
    """Return the current time at the file system's clock and granularity, or 0 if `fd` does not show it."""
    with contextlib.suppress(OSError):
        st = os.fstat(fd)
        os.utime(fd, ns=(st.st_atime_ns, st.st_mtime_ns))
        return os.fstat(fd).st_ctime_ns
    return 0
