"""Blocks for those who walk a DAG here, and small ones together for those who send many."""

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
"""A branch of 1024 links has 50 KB, a folder 256 KiB at most; leaves are no use here."""

_kept: collections.OrderedDict[Multihash, bytes] = collections.OrderedDict()
_kept_bytes = 0


def load(node: NodeClient, cid: CID) -> bytes:
    """A block, verified by the node. Raises what `NodeClient.block` raises."""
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
    """A raw block that is said to be small, as a piece of an answer."""

    cid: CID
    size: int
    wrap: Callable[[bytes], bytes]
    """The piece that its bytes become."""


TOGETHER = 64
TOGETHER_BYTES = 256 * 1024
LOOKED_AT = 16
"""Pieces that are drawn before an answer begins."""


def is_small(cid: CID, size: int) -> bool:
    """Can it be one of several? Who has no size (0) may have any."""
    return cid.codec == RAW and 0 < size <= wire.MAX_SMALL


def gathered(node: NodeClient, pieces: Iterator[Made | Content | Small]) -> Iterator[Made | Content]:
    """The same pieces, with small blocks that follow each other asked for and sent together.

    Raises what the first of them raise: what is wrong there can still be told, later on an answer is cut off.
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
        """From the first one on that did not come with the others: it may be larger than was said."""

    def make(self) -> bytes:
        """The pieces of the others: the same ones each time."""
        found = self._node.small([small.cid for small in self._run])
        if not self._is_cut:
            count = next((at for at, small in enumerate(self._run) if small.cid not in found), len(self._run))
            self._run, self.rest, self._is_cut = self._run[:count], self._run[count:], True
        return b"".join(
            small.wrap(found[small.cid]) if small.cid in found else _alone(self._node, small) for small in self._run
        )
