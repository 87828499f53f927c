"""Loads blocks of directories and DAGs, with an LRU cache for DAG traversal and batched reads of small blocks."""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http.streaming import PieceFactory, RangeBody
from p2pfs.protocol import wire

CACHE_BYTES = 16 * 1024 * 1024
MAX_CACHED_BLOCK_BYTES = 512 * 1024
"""The largest block that is cached. A branch with 1024 links is 50 KB and a directory at most 256 KiB; caching leaves
would not help.
"""

_cache: TtlCache[bytes] = TtlCache(CACHE_BYTES)


def load(node: NodeClient, cid: CID) -> bytes:
    """Return a block that the node has verified. Raises the same errors as `Downloads.block`."""
    data = (cached := _cache.get(_key(node, cid))) or node.downloads.block(cid)
    if not (cached and node.limit):  # after a hit, so that the least recently used go first
        _keep(node, cid, data)
    return data


def _key(node: NodeClient, cid: CID) -> str:
    return f"{cid.multihash.hex()} {node.limit!r}" if node.limit else cid.multihash.hex()


def _keep(node: NodeClient, cid: CID, data: bytes) -> None:
    """What a limit may read changes with the pins, so the node is soon asked again."""
    if len(data) <= MAX_CACHED_BLOCK_BYTES:
        _cache.put(key := _key(node, cid), data, len(key) + len(data), MAX_STALE_S if node.limit else math.inf)


def prefetch(node: NodeClient, cids: Iterable[CID]) -> None:
    """Cache the branches among these with few requests. `load` fetches those that this misses, and reports errors."""
    wanted = [  # READS returns only raw blocks
        CID(RAW, cid.multihash) for cid in cids
        if cid.codec == DAG_PB and not cid.is_identity and _cache.get(_key(node, cid)) is None
    ]
    for first in range(0, len(wanted), BATCH_BLOCKS):
        with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Corrupt):
            for cid, data in node.downloads.small_blocks(wanted[first : first + BATCH_BLOCKS]).items():
                _keep(node, cid, data)


class SmallBlock(NamedTuple):
    """A piece of a response that consists of a raw block whose link declares it to be small."""

    cid: CID
    size: int
    wrap: Callable[[bytes], bytes]
    """Turns the block's bytes into the piece to send."""


BATCH_BLOCKS = 64
BATCH_BYTES = 256 * 1024
EAGER_PIECES = 16
"""The number of pieces that are computed before the response starts."""


def is_small(cid: CID, size: int) -> bool:
    """Return whether the block can be batched. A size of 0 means unknown, so the block could be large."""
    return cid.codec == RAW and 0 < size <= wire.MAX_SMALL


def batched(
    node: NodeClient, pieces: Iterator[PieceFactory | RangeBody | SmallBlock]
) -> Iterator[PieceFactory | RangeBody]:
    """Return the pieces with runs of consecutive small blocks fetched and sent as batches.

    The first EAGER_PIECES pieces are computed eagerly, so that an error in them becomes an error response. A later
    error aborts the response.
    """
    return _batched(node, chain(list(islice(pieces, EAGER_PIECES)), pieces))


def _batched(
    node: NodeClient, pieces: Iterator[PieceFactory | RangeBody | SmallBlock]
) -> Iterator[PieceFactory | RangeBody]:
    run: list[SmallBlock] = []
    size = 0
    for piece in pieces:
        if isinstance(piece, SmallBlock) and len(run) < BATCH_BLOCKS and size + piece.size <= BATCH_BYTES:
            run.append(piece)
            size += piece.size
            continue
        yield from _batch_pieces(node, run)
        run, size = ([piece], piece.size) if isinstance(piece, SmallBlock) else ([], 0)
        if not isinstance(piece, SmallBlock):
            yield piece
    yield from _batch_pieces(node, run)


def _batch_pieces(node: NodeClient, run: list[SmallBlock]) -> Iterator[PieceFactory | RangeBody]:
    if run:
        batch = _BlockBatch(node, run)
        yield batch.make
        for small in batch.rest:
            yield partial(_fetch_one, node, small)


def _fetch_one(node: NodeClient, small: SmallBlock) -> bytes:
    return small.wrap(node.downloads.block(small.cid))


class _BlockBatch:
    def __init__(self, node: NodeClient, run: list[SmallBlock]) -> None:
        self._node = node
        self._run = run
        self._is_split = False
        self.rest: list[SmallBlock] = []
        """The first block that the batch did not return, and all after it. That block may be larger than declared."""

    def make(self) -> bytes:
        """Return the pieces of the blocks before `rest`. Every call returns the same bytes."""
        fetched = self._node.downloads.small_blocks([small.cid for small in self._run])
        if not self._is_split:
            count = next((index for index, small in enumerate(self._run) if small.cid not in fetched), len(self._run))
            self._run, self.rest, self._is_split = self._run[:count], self._run[count:], True
        return b"".join(
            small.wrap(fetched[small.cid]) if small.cid in fetched else _fetch_one(self._node, small)
            for small in self._run
        )
