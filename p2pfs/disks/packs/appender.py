"""Appends blocks to the open pack of a disk. Writers that arrive during a sync share the next one."""

from __future__ import annotations

import collections
import errno
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.places import PackId, Place, record_bytes
from p2pfs.disks.packs import pack_format
from p2pfs.disks.packs.pack_folder import DoesNotFit, PackFolder
from p2pfs.formats.ipld.multihash import Multihash

PACK_BYTES = 16 * 1024 * 1024
"""A pack of this size is closed. A start after a crash reads the open one, and the index keeps each in memory."""


class NewRecord(NamedTuple):
    """A block to append."""

    block: Multihash
    data: memoryview
    renewed_ns: int = 0
    old: Place | None = None
    """The record that it replaces, and whose lease it keeps."""


@dataclass
class _Request:
    records: Sequence[NewRecord]
    is_taken: bool = False
    error: OSError | None = None


class Appender:
    """Thread-safe. It appends only to a pack that it has created, and so never behind a torn record."""

    def __init__(self, folder: PackFolder, index: PackIndex) -> None:
        self._folder, self._index = folder, index
        self.lock = threading.Lock()
        """While this is held, every record of the open pack is durable and indexed."""
        self._waiting: collections.deque[_Request] = collections.deque()
        self._open: PackId | None = None
        self._size = 0

    def close_pack(self, pack: PackId) -> None:
        """Append nothing more to this pack."""
        with self.lock:
            if self._open == pack:
                self._open = None

    def append(self, records: Sequence[NewRecord]) -> None:
        """Make the blocks durable, and index them. Raises OSError."""
        self._waiting.append(request := _Request(records))
        with self.lock:
            if not request.is_taken:
                self._commit([self._waiting.popleft() for _ in range(len(self._waiting))])
        if request.error is not None:
            raise request.error

    def _commit(self, group: list[_Request]) -> None:
        outcome: OSError | None = OSError(errno.EINTR, "another thread has failed to write it")
        try:
            self._write([record for it in group for record in it.records])
            outcome = None
        except OSError as error:
            outcome = error
        finally:
            for it in group:
                it.is_taken, it.error = True, outcome

    def _write(self, records: list[NewRecord]) -> None:
        pack, start, self._open = self._open, self._size, None
        if pack is None or not self._index.packs[pack].size == self._folder.size(pack) == start < PACK_BYTES:
            pack, start = self._folder.create(), 0
        places, pieces, end = [], list[bytes | memoryview](), start
        for it in records:
            places.append(place := Place(pack, end, len(it.data)))
            pieces += pack_format.header(it.block, place), it.data
            end += record_bytes(it.block, place.size)
        try:
            self._folder.append(pack, start, b"".join(pieces))
        except DoesNotFit:
            self._open, self._size = pack, start  # there may be no inode for another
            raise
        index, drops = self._index, self._index.drops
        indexed = [index.repoint(it.block, it.old, new, it.renewed_ns) for it, new in zip(records, places, strict=True)]
        if not (all(indexed) and index.resize(pack, start, end) and drops == index.drops):
            index.doubt(pack)
        self._open, self._size = pack, end
        if not start:
            self._folder.reserve.fill()
