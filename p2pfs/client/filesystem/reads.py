"""Reads many files and ranges in few requests. `_read_small`, `_read_file` and `download` fetch all content."""

import bisect
import collections
import errno
import io
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client.api.pin_tree import Item, Source, os_error
from p2pfs.client.client import Client
from p2pfs.client.download.dir_blocks import fetch_batch
from p2pfs.client.map_ahead import map_ahead
from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.delta import FileRanges, Range
from p2pfs.pins.delta_verbs import RANGES
from p2pfs.protocol import block_batch
from p2pfs.protocol.verbs import MAX_SMALL

THREADS = 8
RANGES_BYTES = 8 << 20
"""So much of the ranges of one file shares a request."""


class Wanted(NamedTuple):
    """A range that lies within a file."""

    source: Source
    size: int
    start: int
    stop: int

    @classmethod
    def of(cls, path: str, item: Item | None, start: int | None = None, stop: int | None = None) -> Wanted:
        """`start` and `stop` are as in a slice. Raises OSError unless the item is a file, and Encrypted."""
        if item is None:
            raise os_error(errno.ENOENT, path)
        if item.is_encrypted:
            raise errors.Encrypted.by_client(path)
        if item.type == "symlink":
            raise os_error(errno.ELOOP, path, "a symbolic link, which only Client.get restores")
        if item.source is None or item.type != "file":
            raise os_error(errno.EISDIR, path)
        start, stop, _ = slice(start, stop).indices(item.size)
        return cls(item.source, item.size, start, max(start, stop))

    @property
    def is_small(self) -> bool:
        """Whether the file can share a request with others."""
        return self.size <= MAX_SMALL and self.source.cid.is_leaf


Outcome = tuple[Wanted, bytes | errors.P2pfsError]
"""An error stays a P2pfsError. As FileNotFoundError, a lost block would make zarr return its fill value."""


def read(client: Client, wanted: Iterable[Wanted]) -> Iterator[Outcome]:
    """Yield the outcome of each distinct range, in any order. Only a few requests run ahead of the caller."""
    small, by_file = list[Wanted](), collections.defaultdict[Source, list[Wanted]](list)
    for it in dict.fromkeys(wanted):
        if it.start == it.stop:
            yield it, b""
        else:
            (small if it.is_small else by_file[it.source]).append(it)
    jobs: list[Callable[[], list[Outcome]]] = [
        partial(_read_small, client, batch)
        for batch in batched_by_weight(small, lambda it: block_batch.weight(it.size), block_batch.BATCH_BYTES)
    ]
    for ranges in by_file.values():
        batches = batched_by_weight(
            sorted(ranges), lambda it: max(it.stop - it.start, RANGES_BYTES / delta.MAX_RANGES), RANGES_BYTES
        )
        jobs += (partial(_read_ranges, client, batch) for batch in batches)
    for outcomes in map_ahead(jobs, THREADS):
        yield from outcomes


def read_one(client: Client, wanted: Wanted) -> bytes:
    """Return a range."""
    return _read_file(client, wanted.source, [(wanted.start, wanted.stop)]) if wanted.start < wanted.stop else b""


def _read_small(client: Client, batch: list[Wanted]) -> list[Outcome]:
    blocks = fetch_batch(client._calls, client._deadline(), [it.source.cid for it in batch])
    outcomes: list[Outcome] = []
    for it in batch:
        if (block := blocks.get(it.source.cid.multihash)) is not None and len(block) == it.size:
            outcomes.append((it, block[it.start : it.stop]))
        else:
            outcomes += _read_ranges(client, [it])
    return outcomes


def _read_ranges(client: Client, batch: list[Wanted]) -> list[Outcome]:
    """Read ascending ranges of one file, which may overlap."""
    ranges: list[Range] = []
    for it in batch:
        start, stop = ranges.pop() if ranges and it.start <= ranges[-1][1] else (it.start, it.stop)
        ranges.append((start, max(stop, it.stop)))
    try:
        data = _read_file(client, batch[0].source, ranges)
    except errors.P2pfsError as error:
        return [(it, error) for it in batch]
    offsets = [0, *itertools.accumulate(stop - start for start, stop in ranges)]

    def cut(it: Wanted) -> bytes:
        number = bisect.bisect_right(ranges, it.start, key=lambda one: one[0]) - 1
        shift = offsets[number] - ranges[number][0]
        return data[it.start + shift : it.stop + shift]

    return [(it, cut(it)) for it in batch]


def _read_file(client: Client, source: Source, ranges: list[Range]) -> bytes:
    """Return ascending ranges that do not overlap, joined. The node reads each leaf once."""
    if len(ranges) == 1:
        pieces = client._read_plain(source.ref, ranges[0][0], delta.total_bytes(ranges))
    else:
        pieces = zstd_frames.unpack(client._calls.stream(client._deadline(), RANGES, FileRanges(source.ref, ranges)))
    (buffer := io.BytesIO()).writelines(pieces)  # a join would hold everything twice
    data = buffer.getvalue()
    if len(data) != delta.total_bytes(ranges):
        raise errors.Corrupt(f"{source.ref} does not have the size with which it is listed")
    return data


def download(client: Client, files: Sequence[tuple[Wanted, str, bool]]) -> Iterator[str]:
    """Write whole files, each given with its local path and whether it is private. Yield each path that is done."""
    targets = collections.defaultdict[Wanted, list[tuple[str, bool]]](list)
    for wanted, path, is_private in files:
        targets[wanted].append((path, is_private))
    for wanted, data in read(client, (it for it in targets if it.is_small)):
        if isinstance(data, errors.P2pfsError):
            raise data
        for path, is_private in targets[wanted]:
            with open(path, "wb", opener=partial(os.open, mode=0o600 if is_private else 0o666)) as file:
                file.write(data)
            yield path
    jobs = (partial(client.get, it.source.ref, path, force=True) for it, path, _ in files if not it.is_small)
    yield from map(str, map_ahead(jobs, THREADS))
