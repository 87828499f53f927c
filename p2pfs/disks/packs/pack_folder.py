"""The pack files of one disk. Methods raise only OSError.

No file stays open: a descriptor would keep serving a pack that was deleted, and would prevent an unmount.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import struct
from collections.abc import Callable, Iterator
from posix import close  # the patched os.close makes another system call

from p2pfs.disks import device_reads, layout
from p2pfs.disks.datadir import RESOURCE_ERRNOS, has_full_sync, make_folder, sync_file, sync_folder
from p2pfs.disks.device_reads import PAGE_BYTES, BadSectors, pages_of
from p2pfs.disks.index.places import ID_BYTES, PackId
from p2pfs.disks.packs import pack_format
from p2pfs.disks.packs.pack_format import MAX_RECORD_BYTES, WINDOW_BYTES, Window
from p2pfs.disks.reserve import FULL_ERRNOS, Reserve

RESERVE_BYTES = 512 * 1024
COPY_ON_WRITE_RESERVE_BYTES = 20 * 1024 * 1024
"""Btrfs frees an extent only when all of it is cut off, and a whole pack may be one."""
_NAME = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}\.pack")
_UNREADABLE = b"(unread)" * (PAGE_BYTES // 8)
"""Stands for a page that cannot be read. Zeros would let a block of zeros seem intact."""

_MARK = struct.Struct(">I4s")


class PendingMarks:
    """The removal marks that a full copy-on-write file system had no space for. Reads see them as if they were written.

    They are in memory only, since a crash may undo any removal. Whoever changes them holds `Records.lock`.
    """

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


class DoesNotFit(OSError):
    """The file system has refused a write for lack of space."""


def shard_of_pack(pack: PackId) -> int:
    """Return the shard with which the scrub verifies a pack. Its blocks are of any shards."""
    return int.from_bytes(pack[:2], "big") >> 4


class PackFolder:
    """The directory `packs`, which is created for the first of them."""

    def __init__(self, root: str, is_mounted: Callable[[], bool]) -> None:
        self._root, self._is_mounted = root, is_mounted
        self.folder = os.path.join(root, layout.PACKS)
        self.reserve = Reserve(os.path.join(self.folder, "reserve"), RESERVE_BYTES, COPY_ON_WRITE_RESERVE_BYTES)
        self.pending_marks = PendingMarks()
        self.bad_sectors = BadSectors()

    def path(self, pack: PackId) -> str:
        """Return the path of a pack."""
        return f"{self.folder}/{pack.hex()}.pack"

    def ids(self) -> set[PackId]:
        """List the packs."""
        try:
            return {bytes.fromhex(it[: 2 * ID_BYTES]) for it in os.listdir(self.folder) if _NAME.fullmatch(it)}
        except (FileNotFoundError, NotADirectoryError):
            return set()

    def size(self, pack: PackId) -> int | None:
        """Return the length of a pack, or None if it does not exist."""
        try:
            return os.stat(self.path(pack)).st_size
        except (FileNotFoundError, NotADirectoryError):
            return None

    # --- reads ---------------------------------------------------------------------------------------

    def read(self, pack: PackId, offset: int, length: int, from_device: bool = False, is_probe: bool = False) -> bytes:
        """Return a range of a pack, or as much of it as exists. For `is_probe`, see `BadSectors.reading`."""
        try:
            fd = os.open(self.path(pack), os.O_RDONLY | os.O_NONBLOCK)  # a FIFO in its place must not hang the thread
        except (FileNotFoundError, NotADirectoryError):
            return b""
        try:
            # The kernel would read ahead into a bad sector.
            read = device_reads.read if from_device or is_probe or pack in self.bad_sectors else _read_cached
            with self.bad_sectors.reading(pack, pages_of(offset, length), is_probe):
                return self.pending_marks.applied(pack, offset, read(fd, offset, length))
        finally:
            close(fd)

    def windows(
        self, pack: PackId, start: int, end: int, on_error: Callable[[OSError], None], from_device: bool = False
    ) -> Iterator[Window]:
        """Read and verify a range of a pack in order. What cannot be read is a gap, and goes to `on_error`."""
        data = b""
        while True:
            stop = pages_of(start, WINDOW_BYTES + MAX_RECORD_BYTES).stop * PAGE_BYTES
            if not (data := data + self._salvage(pack, start + len(data), min(end, stop), on_error, from_device)):
                return
            yield (window := pack_format.parse(pack, start, data))
            start, data = window.end, data[window.end - start :]

    def _salvage(
        self, pack: PackId, start: int, end: int, on_error: Callable[[OSError], None], from_device: bool
    ) -> bytes:
        def probe(start: int, end: int) -> bytes:
            try:
                return self.read(pack, start, end - start, is_probe=True)
            except OSError as error:
                if error.errno in RESOURCE_ERRNOS:
                    raise
                on_error(error)
                return _UNREADABLE[: end - start]

        with contextlib.suppress(OSError):
            return self.read(pack, start, end - start, from_device) if start < end else b""
        pages = range(start - start % PAGE_BYTES, end, PAGE_BYTES)
        return b"".join(probe(max(start, it), min(end, it + PAGE_BYTES)) for it in pages)

    def evict(self, pack: PackId) -> None:
        """See `device_reads.evict`."""
        with self._opened(pack, os.O_RDONLY) as fd:
            device_reads.evict(fd)

    # --- writes --------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _opened(self, pack: PackId, flags: int) -> Iterator[int]:
        fd = os.open(self.path(pack), flags | os.O_NONBLOCK, 0o640)
        try:
            yield fd
        finally:
            close(fd)

    def create(self) -> PackId:
        """Durably create an empty pack. Its name is random, so that no index, however old, knows it."""
        make_folder(self.folder)
        with self._opened(pack := os.urandom(ID_BYTES), os.O_WRONLY | os.O_CREAT | os.O_EXCL):
            pass
        try:
            if not self._is_mounted():  # the next mount would hide its blocks
                raise OSError(errno.ENODEV, "the disk is not mounted any more")
            self._sync_name(pack)
        except OSError:
            self.cut(pack, 0)
            with contextlib.suppress(OSError):
                os.rmdir(self.folder)
            raise
        return pack

    def _sync_name(self, pack: PackId) -> None:
        if not has_full_sync(self.folder):
            sync_file(self.path(pack))
        sync_folder(self.folder)
        sync_folder(self._root)

    def append(self, pack: PackId, offset: int, records: bytes) -> None:
        """Durably add records to a pack of this length. After an error other than DoesNotFit, it may get no more."""
        with self._opened(pack, os.O_WRONLY) as fd:
            done = 0
            try:
                while done < len(records):
                    done += os.pwrite(fd, records[done:], offset + done)
                os.fdatasync(fd)
            except OSError as error:
                with contextlib.suppress(OSError):
                    self.cut(pack, offset)
                if error.errno in FULL_ERRNOS and done < len(records):
                    raise DoesNotFit(*error.args) from None
                raise

    def make_durable(self, pack: PackId) -> None:
        """Make whatever a crash has left in a pack durable, so that the next reads show only what is on the disk."""
        self.evict(pack)
        self._sync_name(pack)

    def mark(self, pack: PackId, offset: int, mark: bytes) -> None:
        """Mark the record at this offset as removed. A crash may undo that."""
        marks = [(offset + pack_format.MARK_AT, mark)]
        # While some are pending, the space that comes free is for compaction.
        if self.pending_marks or not self._write_marks(pack, marks):
            self.pending_marks.add(pack, *marks[0])

    def write_pending_marks(self, pack: PackId) -> bool:
        """Return False if there is still no space for them."""
        size = self.size(pack) or 0
        marks = [(offset, mark) for offset, mark in self.pending_marks.of(pack) if offset + len(mark) <= size]
        if is_written := not marks or self._write_marks(pack, marks):
            self.pending_marks.forget(pack)
        return is_written

    def _write_marks(self, pack: PackId, marks: list[tuple[int, bytes]]) -> bool:
        try:
            with self._opened(pack, os.O_WRONLY) as fd:
                for offset, mark in marks:
                    os.pwrite(fd, mark, offset)
        except OSError as error:
            if error.errno not in FULL_ERRNOS:
                raise
            return False
        return True

    def cut(self, pack: PackId, size: int) -> None:
        """Shorten a pack, or delete it if nothing is left."""
        if size:
            os.truncate(self.path(pack), size)
        else:
            os.unlink(self.path(pack))


def _read_cached(fd: int, offset: int, length: int) -> bytes:
    data = os.pread(fd, length, offset)
    # A read that meets a bad sector is short, and only the next one fails.
    while len(data) < length and (more := os.pread(fd, length - len(data), offset + len(data))):
        data += more
    return data
