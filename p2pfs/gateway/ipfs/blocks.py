"""Loads blocks for the IPFS gateway, with an LRU cache for DAG traversal and batched reads of small blocks."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from typing import NamedTuple

from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.protocol import wire
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.streaming import Content, Made

MAX_BYTES = 16 * 1024 * 1024
LARGEST_BYTES = 512 * 1024
"""The largest block that is cached. A branch with 1024 links is 50 KB and a directory at most 256 KiB; caching leaves
would not help.
"""

_kept: collections.OrderedDict[Multihash, bytes] = collections.OrderedDict()
_kept_bytes = 0


def load(node: NodeClient, cid: CID) -> bytes:
    """Return a block that the node has verified. Raises the same errors as `NodeClient.block`."""
    global _kept_bytes
    found = _kept.get(cid.multihash)
    if found is not None:
        _kept.move_to_end(cid.multihash)
        return found
    data = node.block(cid)
    if len(data) <= LARGEST_BYTES and cid.multihash not in _kept:
        _kept[cid.multihash] = data
        _kept_bytes += len(data)
        while _kept_bytes > MAX_BYTES:
            _kept_bytes -= len(_kept.popitem(last=False)[1])
    return data


class Small(NamedTuple):
    """A piece of a response that consists of a raw block whose link declares it to be small."""

    cid: CID
    size: int
    wrap: Callable[[bytes], bytes]
    """Turns the block's bytes into the piece to send."""


TOGETHER = 64
TOGETHER_BYTES = 256 * 1024
LOOKED_AT = 16
"""The number of pieces that are computed before the response starts."""


def is_small(cid: CID, size: int) -> bool:
    """Return whether the block can be batched. A size of 0 means unknown, so the block could be large."""
    return cid.codec == RAW and 0 < size <= wire.MAX_SMALL


def gathered(node: NodeClient, pieces: Iterator[Made | Content | Small]) -> Iterator[Made | Content]:
    """Return the pieces with runs of consecutive small blocks fetched and sent as batches.

    The first LOOKED_AT pieces are computed eagerly, so that an error in them becomes an error response. A later error
    aborts the response.
    """
    return _gathered(node, chain(list(islice(pieces, LOOKED_AT)), pieces))


def _gathered(node: NodeClient, pieces: Iterator[Made | Content | Small]) -> Iterator[Made | Content]:
    run: list[Small] = []
    size = 0
    for piece in pieces:
        if isinstance(piece, Small) and len(run) < TOGETHER and size + piece.size <= TOGETHER_BYTES:
            run.append(piece)
            size += piece.size
            continue
        yield from _together(node, run)
        run, size = ([piece], piece.size) if isinstance(piece, Small) else ([], 0)
        if not isinstance(piece, Small):
            yield piece
    yield from _together(node, run)


def _together(node: NodeClient, run: list[Small]) -> Iterator[Made | Content]:
    if run:
        group = _Group(node, run)
        yield group.make
        for small in group.rest:
            yield partial(_alone, node, small)


def _alone(node: NodeClient, small: Small) -> bytes:
    return small.wrap(node.block(small.cid))


class _Group:
    def __init__(self, node: NodeClient, run: list[Small]) -> None:
        self._node = node
        self._run = run
        self._is_cut = False
        self.rest: list[Small] = []
        """The first block that the batch did not return, and all after it. That block may be larger than declared."""

    def make(self) -> bytes:
        """Return the pieces of the blocks before `rest`. Every call returns the same bytes."""
        found = self._node.small([small.cid for small in self._run])
        if not self._is_cut:
            count = next((at for at, small in enumerate(self._run) if small.cid not in found), len(self._run))
            self._run, self.rest, self._is_cut = self._run[:count], self._run[count:], True
        return b"".join(
            small.wrap(found[small.cid]) if small.cid in found else _alone(self._node, small) for small in self._run
        )
