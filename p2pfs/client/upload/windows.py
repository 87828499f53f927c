"""Compares a window of a file or stream with its previous version: by leaves, then by chunks (DELTA.md)."""

import contextlib
import functools
from collections.abc import Callable, Container, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import chunks
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.upload.plan import Leaf, StoredRange
from p2pfs.formats import delta
from p2pfs.formats.delta import Chunk, Copy, FileRanges
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import Span
from p2pfs.formats.ipld.multihash import Multihash

UNUSABLE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed, errors.UsageError)
"""The errors of a base that cannot be read, or is of another type. It is then done without."""


class Base(NamedTuple):
    """What the previous version has near a window."""

    cid: CID | None
    offsets: dict[Multihash, int]
    """Those of its leaves."""
    spare: FileRanges
    """What the new version has not."""

    @classmethod
    def of(cls, cid: CID | None, spans: Sequence[Span], wanted: Container[Multihash], size: int) -> Base:
        """`wanted` are the nearby leaves of the new version, which has about `size` bytes."""
        spare = delta.joined((it.offset, it.offset + it.length) for it in spans if it.cid.multihash not in wanted)
        return cls(
            cid, {it.cid.multihash: it.offset - it.skip for it in spans if it.cid.is_leaf},
            FileRanges(str(cid or ""), spare[: delta.MAX_RANGES // 2], delta.chunk_bytes_for(size)),
        )


class Window(NamedTuple):
    """Consecutive leaves of the new version."""

    leaves: list[Leaf]
    base: Base
    cut: Callable[[FileRanges], list[Chunk]]
    """Returns the chunks of ranges of the new version."""


class Matches(NamedTuple):
    """What need not be sent of a window."""

    leaves: list[StoredRange]
    chunks: list[StoredRange]


def compare_windows(calls: Calls, deadline: Deadline, windows: Sequence[Window]) -> list[Matches]:
    """Return the matches of each window. All windows share their requests."""
    asked = (leaf.cid for window in windows for leaf in window.leaves if leaf.multihash not in window.base.offsets)
    lacks = chunks.missing(calls, deadline, asked)
    pairs = [
        chunks.Pair(base.spare, delta.joined((it.offset, it.offset + it.length) for it in own if it.cid in lacks), cut)
        for own, base, cut in windows
    ]
    found: list[list[Copy]] = [[]] * len(windows)
    # The chunks do not fit the ranges if a link in an imported base claims more bytes than its leaf has.
    with contextlib.suppress(*UNUSABLE, errors.ProtocolError):
        both = chunks.of_both(pairs, functools.partial(chunks.stored_chunks, calls, deadline))
        found = [delta.find_copies(own, old) if old else [] for old, own in both]
    return [
        Matches(_whole_leaves(window, lacks), list(_in_base(window.base.cid, copies)))
        for window, copies in zip(windows, found, strict=True)
    ]


def _in_base(base: CID | None, copies: list[Copy]) -> Iterator[StoredRange]:
    return (StoredRange(it.offset, it.length, base, it.source) for it in copies if base)


def _whole_leaves(window: Window, lacking: set[CID]) -> list[StoredRange]:
    """Name the leaves that the cluster has. Neighbours in the base share one copy."""
    copies: list[StoredRange] = []
    base = window.base.cid
    for leaf in window.leaves:
        if base and (source := window.base.offsets.get(leaf.multihash)) is not None:
            last = copies[-1] if copies else None
            if last and last.file == base and leaf.offset - last.offset == source - last.source == last.length:
                copies[-1] = last._replace(length=last.length + leaf.length)
            else:
                copies.append(StoredRange(leaf.offset, leaf.length, base, source))
        elif leaf.cid not in lacking:
            copies.append(StoredRange(leaf.offset, leaf.length, leaf.cid, 0))
    return copies
