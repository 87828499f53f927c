"""The removal marks that a full copy-on-write file system had no space for. Reads see them as if they were written."""

from __future__ import annotations

import struct

from p2pfs.store.device_reads import PAGE_BYTES, pages_of
from p2pfs.store.index.places import PackId

_MARK = struct.Struct(">I4s")


class PendingMarks:
    """They are in memory only, since a crash may undo any removal. Whoever changes them holds `Records.lock`."""

    def __init__(self) -> None:
        self._pages: dict[PackId, dict[int, bytes]] = {}
        """The offsets and marks that begin in each page."""

    def __bool__(self) -> bool:
        return bool(self._pages)

    def packs(self) -> set[PackId]:
        """Return the packs that have any."""
        return set(self._pages.copy())

    def add(self, pack: PackId, offset: int, mark: bytes) -> None:
        """Add a mark that belongs at this offset."""
        pages = self._pages.setdefault(pack, {})
        pages[offset // PAGE_BYTES] = pages.get(offset // PAGE_BYTES, b"") + _MARK.pack(offset, mark)

    def of(self, pack: PackId) -> list[tuple[int, bytes]]:
        """Return the offsets and marks of a pack."""
        return [it for page in self._pages.get(pack, {}).values() for it in _MARK.iter_unpack(page)]

    def forget(self, pack: PackId) -> None:
        """Call this once they are written, or the pack is gone."""
        self._pages.pop(pack, None)

    def applied(self, pack: PackId, start: int, data: bytes) -> bytes:
        """Return the bytes from an offset of a pack, with their marks."""
        if not (pages := self._pages.get(pack)):
            return data
        marked = bytearray(data)
        for page in pages_of(start, len(data)):
            for offset, mark in _MARK.iter_unpack(pages.get(page, b"")):
                if 0 <= (at := offset - start) <= len(data) - len(mark):
                    marked[at : at + len(mark)] = mark
        return bytes(marked)
