"""The pack files of one disk. Methods raise only OSError.

No file stays open: a descriptor would keep serving a pack that was deleted, and would prevent an unmount.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Callable, Iterator
from posix import close  # the patched os.close makes another system call
from typing import TypeVar

from p2pfs.store import layout
from p2pfs.store.datadir import RESOURCE_ERRNOS, has_full_sync, make_folder, sync_file, sync_folder
from p2pfs.store.index.places import ID_BYTES, PackId
from p2pfs.store.packs import pack_format
from p2pfs.store.packs.pack_format import MAX_RECORD_BYTES, WINDOW_BYTES, Window

T = TypeVar("T")
FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
RESERVE_BYTES = 512 * 1024
PAGE_BYTES = 4096
_NAME = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}\.pack")
_UNREADABLE = b"(unread)" * (PAGE_BYTES // 8)
"""Stands for a page that cannot be read. Zeros would let a block of zeros seem intact."""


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
        self._reserve = os.path.join(self.folder, "reserve")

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

    def read(self, pack: PackId, offset: int, length: int) -> bytes:
        """Return a range of a pack, or as much of it as exists."""
        try:
            fd = os.open(self.path(pack), os.O_RDONLY | os.O_NONBLOCK)  # a FIFO in its place must not hang the thread
        except (FileNotFoundError, NotADirectoryError):
            return b""
        try:
            data = os.pread(fd, length, offset)
            # A read that meets a bad sector is short, and only the next one fails.
            while len(data) < length and (more := os.pread(fd, length - len(data), offset + len(data))):
                data += more
            return data
        finally:
            close(fd)

    def windows(self, pack: PackId, start: int, end: int, on_error: Callable[[OSError], None]) -> Iterator[Window]:
        """Read and verify a range of a pack in order. What cannot be read is a gap, and goes to `on_error`."""
        while data := self._salvage(pack, start, min(end, start + WINDOW_BYTES + MAX_RECORD_BYTES), on_error):
            yield (window := pack_format.parse(pack, start, data))
            start = window.end

    def _salvage(self, pack: PackId, start: int, end: int, on_error: Callable[[OSError], None]) -> bytes:
        try:
            return self.read(pack, start, end - start) if start < end else b""
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                raise
            pages = range(start - start % PAGE_BYTES, end, PAGE_BYTES)
            if len(pages) == 1:
                on_error(error)
                return _UNREADABLE[: end - start]
        return b"".join(self._salvage(pack, max(start, it), min(end, it + PAGE_BYTES), on_error) for it in pages)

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

    def settle(self, pack: PackId) -> None:
        """Make whatever a crash has left in a pack durable, so that the next reads show only what is on the disk."""
        with self._opened(pack, os.O_RDONLY) as fd:
            try:
                os.fdatasync(fd)
            except OSError:  # an earlier write has failed, which is reported once
                os.fdatasync(fd)
            finally:
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # the page cache keeps such a write
        self._sync_name(pack)

    def mark(self, pack: PackId, offset: int, mark: bytes) -> None:
        """Mark the record at this offset as removed. A power loss may undo that."""
        with self._opened(pack, os.O_WRONLY) as fd:
            self.with_reserve(lambda: os.pwrite(fd, mark, offset + pack_format.MARK_AT))  # for copy-on-write

    def cut(self, pack: PackId, size: int) -> None:
        """Shorten a pack, or delete it if nothing is left."""
        if size:
            os.truncate(self.path(pack), size)
        else:
            os.unlink(self.path(pack))

    # --- the reserve ---------------------------------------------------------------------------------

    def with_reserve(self, write: Callable[[], T]) -> T:
        """Call `write`. If the disk is full, call it again with the space and the inode of the reserve."""
        try:
            return write()
        except OSError as error:
            if error.errno not in FULL_ERRNOS or not os.path.exists(self._reserve):
                raise
        try:
            with contextlib.suppress(FileNotFoundError):  # another thread was first
                os.unlink(self._reserve)
            return write()
        finally:
            self.fill_reserve()

    def fill_reserve(self) -> None:
        """Set aside as much of RESERVE_BYTES as the disk has. Never raises."""
        with contextlib.suppress(OSError):
            fd = os.open(self._reserve, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK, 0o600)
            try:
                for offset in range(os.fstat(fd).st_size, RESERVE_BYTES, step := RESERVE_BYTES // 8):
                    os.posix_fallocate(fd, offset, step)
            finally:
                close(fd)
