"""Caches the directory blocks seen by the last `get` or update, so that only changed ones are fetched and parsed.

This matters on high-latency connections, and for directories whose many thousands of entries span as many blocks.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable, Container, Iterator
from itertools import accumulate, pairwise

import xxhash

from p2pfs.client.download import cache_dir
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.branch import BlockLoader
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.dagpb import PBLink
from p2pfs.core.ipld.multihash import Multihash, matches

MAX_BYTES = 64 * 1024 * 1024
"""Limit in memory and in the user's cache. It is enough for about half a million entries."""
_MAGIC = b"p2pfs known directories 1\n"
_CHECKSUM_BYTES = 16
_SIZES = struct.Struct("<HII")
_COUNT = struct.Struct("<I")

_Shard = tuple[bytes, bytes]
"""The packed entries below a shard, and the blocks that they were read from."""


class DirectoryCache:
    """A caching `BlockLoader` function that also caches the parsed entries of large directories' shards."""

    def __init__(self, load: Callable[[CID, Container[Multihash]], bytes], folder: str) -> None:
        """`load` returns a verified block on a cache miss. Its second argument is the set of cached blocks."""
        self._load = load
        self._path = cache_dir.path_for(folder, "directories")
        self._blocks: dict[bytes, bytes] = {}
        self._shards: dict[bytes, _Shard] = {}
        self._are_unpacked = False
        """Whether the shards' blocks were added to `_blocks`. They are needed only if something changed."""
        self._bytes = 0
        for name, entries, blocks in _rows(_verified_payload(cache_dir.read(self._path, 2 * MAX_BYTES))):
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

    def _find(self, cid: CID) -> bytes:
        block = self._blocks.get(cid.multihash)
        if block is None and not self._are_unpacked:
            self._are_unpacked = True
            for _, blocks in self._shards.values():
                self._blocks.update((name, block) for name, _, block in _rows(blocks))
            block = self._blocks.get(cid.multihash)
        return block if block is not None and matches(cid.multihash, block) else self._load(cid, self._blocks)

    def _has_space(self, size: int) -> bool:
        self._bytes += size
        return self._bytes <= MAX_BYTES

    def save(self) -> None:
        """Write the blocks used in this run to the cache."""
        if self._used.keys() | self._used_shards.keys() == self._loaded_keys:
            return cache_dir.write(self._path, None)
        rows = [_row(name, b"", block) for name, block in self._used.items()]
        data = b"".join(rows + [_row(name, *shard) for name, shard in self._used_shards.items()])
        return cache_dir.write(self._path, _MAGIC + xxhash.xxh3_128_digest(data) + data)


def _verified_payload(data: bytes) -> bytes:
    """Return a cache file's payload if its checksum matches. Parsed entries cannot be verified by block hashes."""
    start = len(_MAGIC) + _CHECKSUM_BYTES
    is_intact = data.startswith(_MAGIC) and xxhash.xxh3_128_digest(data[start:]) == data[len(_MAGIC) : start]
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
