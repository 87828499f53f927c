"""Sharded directories: a hash array mapped trie for those too big for one block (ipfs/specs unixfs.md).

An entry is placed by the murmur3 x64 hash of its name (first 64 bits, seed 0), as in boxo ipld/unixfs/hamt. With a
fanout of 256, byte d of that hash is the bucket at depth d. A bucket with one entry is a link named "%02X" + the
entry's name; a bucket with more is a link named "%02X" to a shard one level deeper. The tree depends only on the set of
entries, so it is built in one pass over them in the order of their hashes.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain, groupby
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

ALL_HASHES = range(1 << HASH_BITS)
"""The hashes that a root covers, as big-endian numbers. Each bucket has an equal part of those of its shard."""
type HashedLink = tuple[bytes, bytes, bytes, int]
"""(`name_hash`, name, binary CID, tsize) of an entry."""
type OnBlock = Callable[[Block, range], object]
"""Gets a block of a directory, and the hashes that it covers."""


def name_hash(name: bytes) -> bytes:
    """Return the 8-byte hash that places an entry; its first byte selects the top-level bucket."""
    return mmh3.hash64(name, x64arch=True, signed=False)[0].to_bytes(_HASH_BYTES, "big")


def build(entries: Iterable[HashedLink], hash_code: int, attributes: bytes, on_block: OnBlock) -> DagLink:
    """Build a HAMT from sorted entries with distinct names, children first. Only one shard per level is in memory.

    The directory's `attributes` go into the root only. Raises UsageError if two names have the same hash.
    """
    def build_shard(entries: Iterable[HashedLink], depth: int, start: int) -> tuple[CID, int]:
        links: list[PBLink] = []
        bitfield, step = 0, unixfs.FANOUT ** (_HASH_BYTES - depth - 1)
        for bucket, group in groupby(entries, lambda entry: entry[0][depth]):
            bitfield |= 1 << bucket
            rest = iter(group)
            _, name, link, tsize = first = next(rest)
            if (second := next(rest, None)) is not None:
                if first[0] == second[0]:
                    raise errors.UsageError(
                        f"the names {name!r} and {second[1]!r} have the same hash; rename one of them"
                    )
                child, tsize = build_shard(chain((first, second), rest), depth + 1, start + bucket * step)
                name, link = b"", child.encode()
            links.append((link, _PREFIXES[bucket] + name, tsize))
        data = dagpb.encode(links, unixfs.encode_shard(bitfield) + (b"" if depth else attributes))
        cid = CID(DAG_PB, multihash(hash_code, data))
        on_block(Block(cid, data), range(start, start + unixfs.FANOUT * step))
        return cid, len(data) + sum(link[2] for link in links)

    cid, tsize = build_shard(entries, 0, 0)
    return DagLink(cid, 0, tsize)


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


def placed_links(
    links: list[PBLink], params: HamtParams, hashes: range
) -> Iterator[tuple[range, bytes | None, PBLink]]:
    """Like `split_links` for the shard that covers `hashes`, with those of each link's bucket first.

    Also raises Malformed unless the buckets ascend and every entry is in its own. So no name can occur twice in a HAMT.
    """
    step, stop = (hashes.stop - hashes.start) >> params.bits, hashes.start
    if not step or not links:
        raise errors.Malformed("a directory shard is empty, or nested deeper than the name hash allows")
    for name, link in split_links(links, params):
        start = hashes.start + int(link[1][: params.width], 16) * step
        if start < stop or (name and not start <= int.from_bytes(name_hash(name)) < start + step):
            raise errors.Malformed(f"the link {link[1][:64]!r} in a directory shard is out of place")
        yield range(start, stop := start + step), name, link


@lru_cache(maxsize=8)  # one for each valid fanout
def _prefixes(params: HamtParams) -> frozenset[bytes]:
    return frozenset(b"%0*X" % (params.width, bucket) for bucket in range(1 << params.bits))


def prefix_at(hash: bytes, depth: int, params: HamtParams) -> bytes:
    """Return the link name prefix for this hash at a depth."""
    shift = HASH_BITS - params.bits * (depth + 1)
    bucket = int.from_bytes(hash, "big") >> shift & ((1 << params.bits) - 1)
    return b"%0*X" % (params.width, bucket)
