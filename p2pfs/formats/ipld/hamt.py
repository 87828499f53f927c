"""Sharded directories: a hash array mapped trie for those too big for one block (ipfs/specs unixfs.md).

An entry is placed by the murmur3 x64 hash of its name (first 64 bits, seed 0), as in boxo ipld/unixfs/hamt. With a
fanout of 256, byte d of that hash is the bucket at depth d. A bucket with one entry is a link named "%02X" + the
entry's name; a bucket with more is a link named "%02X" to a shard one level deeper. The tree depends only on the set of
entries, so it is built from a sorted list.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

import mmh3

from p2pfs import errors
from p2pfs.formats.ipld import dagpb, unixfs
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.multihash import multihash

HASH_BITS = 64
MIN_FANOUT = 8
MAX_FANOUT = 1024
"""Larger fanouts have been used to make readers allocate excessive memory (CVE-2023-23625)."""

_HASH_BYTES = HASH_BITS // 8
_PREFIXES = [b"%02X" % bucket for bucket in range(unixfs.FANOUT)]
_Hashed = tuple[bytes, PBLink]


def name_hash(name: bytes) -> bytes:
    """Return the 8-byte hash that places an entry; its first byte selects the top-level bucket."""
    return mmh3.hash64(name, x64arch=True, signed=False)[0].to_bytes(_HASH_BYTES, "big")


def build(entries: list[PBLink], hash_code: int, attributes: bytes = b"") -> tuple[DagLink, list[Block]]:
    """Build a HAMT from (cid, name, tsize) with distinct names. Return the root's link and all shards, children first.

    The directory's `attributes` go into the root only. Raises UsageError if two names have the same hash.
    """
    hashed = sorted((name_hash(entry[1]), entry) for entry in entries)
    blocks: list[Block] = []
    cid, tsize = _build_shard(hashed, 0, len(hashed), 0, hash_code, blocks, attributes)
    return DagLink(cid, 0, tsize), blocks


def _build_shard(
    hashed: list[_Hashed], start: int, stop: int, depth: int, hash_code: int, blocks: list[Block],
    attributes: bytes = b"",
) -> tuple[CID, int]:
    """Build the shard of entries whose hashes share their first `depth` bytes. It recurses at most 8 levels."""
    if depth == _HASH_BYTES:
        names = [name for _, (_, name, _) in hashed[start : start + 2]]
        raise errors.UsageError(f"the names {names[0]!r} and {names[1]!r} have the same hash; rename one of them")
    links: list[PBLink] = []
    bitfield = 0
    while start < stop:
        bucket = hashed[start][0][depth]
        end = start + 1
        while end < stop and hashed[end][0][depth] == bucket:
            end += 1
        bitfield |= 1 << bucket
        if end - start == 1:
            hash, name, tsize = hashed[start][1]
            links.append((hash, _PREFIXES[bucket] + name, tsize))
        else:
            child, tsize = _build_shard(hashed, start, end, depth + 1, hash_code, blocks)
            links.append((child.encode(), _PREFIXES[bucket], tsize))
        start = end
    data = dagpb.encode(links, unixfs.encode_shard(bitfield) + attributes)
    cid = CID(DAG_PB, multihash(hash_code, data))
    blocks.append(Block(cid, data))
    return cid, len(data) + sum(link[2] for link in links)


class HamtParams(NamedTuple):
    """The parameters that follow from a shard's fanout."""

    bits: int
    """Hash bits consumed per level."""
    width: int
    """Hex digits in a link name's prefix."""
    max_depth: int


def parse_params(node: unixfs.UnixFs) -> HamtParams:
    """Validate an untrusted shard's hash type and fanout, and return its shape. Raises Malformed."""
    fanout = node.fanout
    if node.hash_type != unixfs.HASH_MURMUR3:
        raise errors.Malformed(f"a directory shard with hash type {node.hash_type:#x}; only murmur3 (0x22) is known")
    if not MIN_FANOUT <= fanout <= MAX_FANOUT or fanout & (fanout - 1):
        raise errors.Malformed(
            f"a directory shard with a fanout of {fanout}; a power of two from {MIN_FANOUT} to {MAX_FANOUT} is read"
        )
    bits = fanout.bit_length() - 1
    return HamtParams(bits, len(b"%X" % (fanout - 1)), HASH_BITS // bits)


def split_links(links: list[PBLink], params: HamtParams) -> Iterator[tuple[bytes | None, PBLink]]:
    """Yield (entry name, link) for each link; the name is None for a child shard. Raises Malformed for invalid links.
    """
    prefixes = _prefixes(params)
    if len(links) > len(prefixes):
        raise errors.Malformed(f"a directory shard with {len(links)} links and {len(prefixes)} buckets")
    for link in links:
        name = link[1]
        if name[: params.width] not in prefixes:
            raise errors.Malformed(f"the link {name[:64]!r} in a directory shard does not begin with its bucket")
        yield name[params.width :] or None, link


@lru_cache(maxsize=8)  # one for each valid fanout
def _prefixes(params: HamtParams) -> frozenset[bytes]:
    return frozenset(b"%0*X" % (params.width, bucket) for bucket in range(1 << params.bits))


def prefix_at(hash: bytes, depth: int, params: HamtParams) -> bytes:
    """Return the link name prefix for this hash at a depth."""
    shift = HASH_BITS - params.bits * (depth + 1)
    bucket = int.from_bytes(hash, "big") >> shift & ((1 << params.bits) - 1)
    return b"%0*X" % (params.width, bucket)
