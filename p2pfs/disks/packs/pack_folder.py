"""The pack files of one disk. Methods raise only OSError.

No file stays open: a descriptor would keep serving a pack that was deleted, and would prevent an unmount.
"""

import contextlib
import errno
import os
import re
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from posix import close  # the patched os.close makes another system call
from typing import NamedTuple

from p2pfs.base import linux
from p2pfs.disks import device_reads, layout
from p2pfs.disks.datadir import RESOURCE_ERRNOS, has_full_sync, is_copy_on_write, make_folder, sync_file, sync_folder
from p2pfs.disks.device_reads import PAGE_BYTES, BadSectors, pages_of, whole_pages
from p2pfs.disks.index.pack_locations import ID_BYTES, PackId
from p2pfs.disks.packs import pack_format, pack_table, page_ranges
from p2pfs.disks.packs.pack_format import Window
from p2pfs.disks.packs.pack_table import Contents
from p2pfs.disks.packs.page_ranges import MAX_EXTENT_BYTES, Range
from p2pfs.disks.reserved_space import FULL_ERRNOS, Reserve
from p2pfs.protocol.wire import MAX_BLOCK

RESERVE_BYTES = 512 * 1024
"""For compaction on a full disk. Where blocks of any size are packed, the largest comes on top."""
COPY_ON_WRITE_RESERVE_BYTES = 20 * 1024 * 1024
"""Btrfs frees an extent only when all of it is cut off, and a whole pack may be one."""
READ_AHEAD_BYTES, MIN_STREAK = 1024 * 1024, 3
ADVICE_BYTES = 128 * 1024
"""The kernel cuts each advice down to a disk's read-ahead, whose default this is."""
_NAME = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}\.pack")
_UNREADABLE = b"(unread)" * (PAGE_BYTES // 8)
"""Stands for a page that cannot be read. Zeros would let a block of zeros seem intact."""

_SECOND_NS = 10**9
STAMP_NS = 987_654_321
"""The fraction of a second in the mtime of a pack whose table has all its marks. Any later write changes it."""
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


class ReadAhead:
    """Notices reads that go through a pack roughly in order. The kernel cannot: each has a descriptor of its own.

    Threads share it without a lock, since a race costs only one more read.
    """

    def __init__(self) -> None:
        self._pack, self._position, self._streak, self._requested = b"", 0, 0, 0

    def note(self, fd: int, pack: PackId, offset: int) -> None:
        """Call this before a read through the page cache."""
        if pack != self._pack or abs(offset - self._position) > READ_AHEAD_BYTES:
            self._streak, self._requested = 0, offset
        self._pack, self._position, self._streak = pack, offset, self._streak + 1
        while self._streak >= MIN_STREAK and (start := self._requested) < offset + 2 * READ_AHEAD_BYTES:
            self._requested = start + READ_AHEAD_BYTES
            os.posix_fadvise(fd, start, READ_AHEAD_BYTES, os.POSIX_FADV_WILLNEED)


class Write(NamedTuple):
    """One system call of an append."""

    start: int
    """The length of the pack before it."""
    ranges: Sequence[Range]
    is_direct: bool = False
    """Then the ranges must begin in a new page, and the pack ends with a whole one. So no direct write meets a mark on
    its way through the cache.
    """


class DoesNotFit(OSError):
    """The file system has refused a write for lack of space."""


def shard_of_pack(pack: PackId) -> int:
    """Return the shard with which the scrub verifies a pack. Its blocks are of any shards."""
    return int.from_bytes(pack[:2], "big") >> 4


class PackFolder:
    """The directory `packs`, which is created for the first of them."""

    def __init__(self, root: str, is_mounted: Callable[[], bool], is_for_large: bool) -> None:
        self._root, self._is_mounted = root, is_mounted
        self.folder = os.path.join(root, layout.PACKS)
        reserve_bytes = RESERVE_BYTES + MAX_BLOCK * is_for_large
        self.reserve = Reserve(os.path.join(self.folder, "reserve"), reserve_bytes, COPY_ON_WRITE_RESERVE_BYTES)
        self.can_punch = True
        """Until the file system has refused a hole."""
        self.pending_marks = PendingMarks()
        self.bad_sectors = BadSectors()
        self._requesting = threading.Lock()
        self._read_ahead = ReadAhead() if is_for_large else None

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

    def disk_bytes(self) -> tuple[int, int]:
        """Return the size of the file system, and its free space."""
        stats = os.statvfs(self._root)
        return stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize

    # --- reads ---------------------------------------------------------------------------------------

    def read(self, pack: PackId, offset: int, length: int, from_device: bool = False, is_probe: bool = False) -> bytes:
        """Return a range of a pack, or as much of it as exists. For `is_probe`, see `BadSectors.reading`."""
        try:
            fd = self._open(pack, os.O_RDONLY)
        except (FileNotFoundError, NotADirectoryError):
            return b""
        try:
            # The kernel would read ahead into a bad sector.
            read = device_reads.read if from_device or is_probe or pack in self.bad_sectors else _read_cached
            if self._read_ahead and read is _read_cached and length > PAGE_BYTES:  # not for headers
                self._read_ahead.note(fd, pack, offset)
            with self.bad_sectors.reading(pack, pages_of(offset, length), is_probe):
                return self.pending_marks.applied(pack, offset, read(fd, offset, length))
        finally:
            close(fd)

    def read_ranges(self, pack: PackId, ranges: Sequence[Range], is_direct: bool) -> int:
        """See `page_ranges.read`. Pending marks are not applied."""
        start, end = ranges[0][0], ranges[-1][0] + len(ranges[-1][1])
        with self._opened(pack, os.O_RDONLY) as fd, self.bad_sectors.reading(pack, pages_of(start, end - start)):
            if not is_direct and any(len(it) >= pack_format.LARGE_BYTES for _, it in ranges):
                with self._requesting:
                    _request_at_once(fd, start, end)
            elif self._read_ahead and not is_direct:
                self._read_ahead.note(fd, pack, start)
            return page_ranges.read(fd, ranges, is_direct)

    def contents(self, pack: PackId) -> Contents | None:
        """Return the table of a pack, if it has an intact one."""
        size = self.size(pack) or 0
        return pack_table.parse(pack, size, lambda offset: self.read(pack, offset, size - offset))

    def is_stamped(self, pack: PackId) -> bool:
        """See `stamp`."""
        return os.stat(self.path(pack)).st_mtime_ns % _SECOND_NS == STAMP_NS

    def windows(
        self, pack: PackId, start: int, end: int, on_error: Callable[[OSError], None], from_device: bool = False
    ) -> Iterator[Window]:
        """Read and verify a range of a pack in order. What cannot be read is a gap, and goes to `on_error`."""
        data = b""

        def read_to(stop: int) -> bytes:
            nonlocal data
            data += self._salvage(pack, start + len(data), min(end, whole_pages(stop)), on_error, from_device)
            return data

        while (window := pack_format.parse(pack, start, end, read_to)).end > start:
            yield window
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

    def _open(self, pack: PackId, flags: int) -> int:
        flags |= os.O_NONBLOCK  # a FIFO in its place must not hang the thread
        try:
            return os.open(self.path(pack), flags | os.O_NOATIME, 0o640)  # or a read would cost a write
        except PermissionError:  # that is for the file's owner only
            return os.open(self.path(pack), flags, 0o640)

    @contextlib.contextmanager
    def _opened(self, pack: PackId, flags: int) -> Iterator[int]:
        fd = self._open(pack, flags)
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

    def append(self, pack: PackId, size: int, writes: Iterable[Write]) -> float:
        """Durably add to a pack of this size, and return the seconds that the one sync took.

        Each write is taken when the one before has ended. After an error other than DoesNotFit, the pack may get no
        more.
        """
        with self._opened(pack, os.O_WRONLY) as fd:
            is_written, was_direct = False, False
            try:
                for start, ranges, is_direct in writes:
                    if is_direct:
                        page_ranges.write(fd, ranges, separates_blocks=is_copy_on_write(self.folder))
                    else:
                        if was_direct:
                            device_reads.set_direct(fd, False)
                        _write_cached(fd, start, ranges, self.folder)
                    was_direct = is_direct
                is_written, begin = True, time.monotonic()
                os.fdatasync(fd)
                return time.monotonic() - begin
            except OSError as error:
                with contextlib.suppress(OSError):
                    self.cut(pack, size)
                if error.errno in FULL_ERRNOS and not is_written:
                    raise DoesNotFit(*error.args) from None
                raise

    def preallocate(self, pack: PackId, offset: int, length: int) -> None:
        """Set aside space after a pack's end, so that the next appends lie together. `cut` frees it. Never raises."""
        with contextlib.suppress(OSError), self._opened(pack, os.O_WRONLY) as fd:
            if not is_copy_on_write(self.folder):  # it would be one extent, which no hole frees
                linux.preallocate(fd, offset, length)

    def sync(self, pack: PackId) -> None:
        """Make the marks of a pack durable, and that it has lost its stamp."""
        sync_file(self.path(pack))

    def stamp(self, pack: PackId) -> None:
        """Record that the table of a synced pack has all marks."""
        info = os.stat(self.path(pack))
        if fraction := info.st_mtime_ns % _SECOND_NS - STAMP_NS:
            os.utime(self.path(pack), ns=(info.st_atime_ns, info.st_mtime_ns - fraction))

    def unstamp(self, pack: PackId) -> None:
        """Undo `stamp`."""
        os.utime(self.path(pack))

    def with_data(self, pack: PackId, spans: Iterable[range]) -> list[range]:
        """Return those spans of a pack that are not holes."""
        with self._opened(pack, os.O_RDONLY) as fd:
            return [it for it in spans if _next_data(fd, it) < it.stop]

    def punch(self, pack: PackId, spans: Sequence[range]) -> int:
        """Make holes of these spans if the file system can, and return the bytes that this has freed."""
        with self._opened(pack, os.O_WRONLY) as fd:
            try:
                for it in spans:
                    linux.punch_hole(fd, it.start, len(it))
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):
                    raise
                self.can_punch = False
                return 0
        return sum(map(len, spans))

    def make_durable(self, pack: PackId) -> None:
        """Make whatever a crash has left in a pack durable, so that the next reads show only what is on the disk."""
        self.evict(pack)
        self._sync_name(pack)

    def mark(self, pack: PackId, offset: int, mark: bytes) -> None:
        """Mark the record at this offset as removed. A crash may undo that."""
        marks = [(offset + pack_format.MARK_AT, mark)]
        # While some are pending, the space that comes free is for compaction.
        if self.pending_marks or not self.overwrite(pack, marks):
            self.pending_marks.add(pack, *marks[0])

    def write_pending_marks(self, pack: PackId) -> bool:
        """Return False if there is still no space for them."""
        size = self.size(pack) or 0
        marks = [(offset, mark) for offset, mark in self.pending_marks.of(pack) if offset + len(mark) <= size]
        if is_written := not marks or self.overwrite(pack, marks):
            self.pending_marks.forget(pack)
        return is_written

    def overwrite(self, pack: PackId, marks: list[tuple[int, bytes]]) -> bool:
        """Write marks at their offsets. Return False if there is no space for that."""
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


def _request_at_once(fd: int, start: int, end: int) -> None:
    """Otherwise the kernel reads a range piecemeal, with other readers' seeks in between, and then beyond its end."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    for at in range(start, end, ADVICE_BYTES):
        os.posix_fadvise(fd, at, min(ADVICE_BYTES, end - at), os.POSIX_FADV_WILLNEED)


def _write_cached(fd: int, size: int, ranges: Sequence[Range], folder: str) -> None:
    pieces, end = list[bytes | memoryview](), size
    for offset, view in ranges:
        pieces += bytes(offset - end), view
        end = offset + len(view)
    data, done = b"".join(pieces), 0
    most = MAX_EXTENT_BYTES if len(data) > MAX_EXTENT_BYTES and is_copy_on_write(folder) else len(data)
    while done < len(data):
        if done and most < len(data):  # this starts to write what is there, as an extent of its own
            os.posix_fadvise(fd, size, done, os.POSIX_FADV_DONTNEED)
        done += os.pwrite(fd, data[done : done + most], size + done)


def _next_data(fd: int, span: range) -> int:
    try:
        return os.lseek(fd, span.start, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return span.stop


def _read_cached(fd: int, offset: int, length: int) -> bytes:
    data = os.pread(fd, length, offset)
    # A read that meets a bad sector is short, and only the next one fails.
    while len(data) < length and (more := os.pread(fd, length - len(data), offset + len(data))):
        data += more
    return data
