"""Reads what is on the device instead of in the page cache. Remembers what is reread, and what is slow to fail."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import threading
import time
from collections.abc import Hashable, Iterator

PAGE_BYTES = 4096
SLOW_S = 0.1
"""A failure that is quicker costs nothing to repeat, and may be that of a cable."""
HISTORY_SIZE = 4096
"""The number of recently read blocks to remember: at least this many, and at most twice as many."""


class ReadFailed(OSError):
    """A file was opened, but its content cannot be read."""


def set_direct(fd: int, is_direct: bool) -> None:
    """Switch direct I/O on or off, and keep the other flags. Raises OSError."""
    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_DIRECT | os.O_DIRECT * is_direct)


def read_into(fd: int, offset: int, into: memoryview) -> int:
    """Fill the view from the device, up to the end of the file, and return the count. Raises OSError.

    Direct I/O needs the offset and the view to be whole pages. It also reads nothing ahead, which might be a bad
    sector. Some files cannot have it, or silently get the cache, like compressed ones on Btrfs; so that is emptied too.
    """
    os.posix_fadvise(fd, offset, len(into), os.POSIX_FADV_DONTNEED)
    try:
        set_direct(fd, True)
        return _fill(fd, offset, into)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
            raise
    finally:
        set_direct(fd, False)
    return _fill(fd, offset, into)


def _fill(fd: int, offset: int, into: memoryview) -> int:
    done, wanted = 0, min(len(into), os.fstat(fd).st_size - offset)
    while done < wanted and (count := os.preadv(fd, [into[done:]], offset + done)):
        done += count
    return done


def read(fd: int, offset: int, length: int) -> bytes:
    """Like `read_into`, for any range."""
    skipped, buffer = offset % PAGE_BYTES, mmap.mmap(-1, len(pages_of(offset, length)) * PAGE_BYTES, mmap.MAP_PRIVATE)
    return buffer[skipped : min(skipped + length, read_into(fd, offset - skipped, memoryview(buffer)))]


def evict(fd: int) -> None:
    """Make the next reads of a file go to the device, even of what was written last. Raises OSError."""
    try:
        os.fdatasync(fd)
    except OSError:  # an earlier write has failed, which is reported once
        os.fdatasync(fd)
    finally:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # the page cache keeps such a write


class DatabaseEvictor:
    """Evicts an open SQLite file. Closing a descriptor would drop SQLite's locks, so close this after the database."""

    def __init__(self, path: os.PathLike[str]) -> None:
        self._path = path
        self._fd: int | None = None

    def evict(self) -> None:
        """See `evict`. If the file cannot be opened or synced, SQLite will report that."""
        with contextlib.suppress(OSError):
            if self._fd is None:
                self._fd = os.open(self._path, os.O_RDONLY)
            evict(self._fd)

    def close(self) -> None:
        """Close the descriptor. The next `evict` opens the file that has the path then."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def address_of(memory: mmap.mmap | memoryview) -> int:
    """Return where writable memory begins."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def whole_pages(length: int) -> int:
    """Round a length or an offset up to a page boundary."""
    return length + -length % PAGE_BYTES


def pages_of(offset: int, length: int) -> range:
    """Return the numbers of the pages that a range of bytes touches."""
    return range(offset // PAGE_BYTES, -(-(offset + length) // PAGE_BYTES))


class BadSectors:
    """The reads that have failed slowly. A drive tries for seconds, and serves nothing else meanwhile. Thread-safe."""

    def __init__(self) -> None:
        self._failed: dict[Hashable, dict[range, bool]] = {}
        """For each file, the pages of each such read, and whether it was a probe."""
        self._lock = threading.Lock()

    def __contains__(self, file: Hashable) -> bool:
        return file in self._failed

    @contextlib.contextmanager
    def reading(self, file: Hashable, pages: range, is_probe: bool = False) -> Iterator[None]:
        """Wrap a read. Raises ReadFailed, and at once if it includes one that has failed slowly.

        A probe reads one page of a failed range. It is made unless a probe has failed there, and has the last word.
        """
        if file in self._failed:
            self._check(file, pages, is_probe)
        begin = time.monotonic()
        try:
            yield
        except OSError as error:
            if error.errno != errno.ENOMEM and time.monotonic() - begin >= SLOW_S:
                with self._lock:
                    self._failed.setdefault(file, {})[pages] = is_probe
            raise ReadFailed(*error.args) from None

    def _check(self, file: Hashable, pages: range, is_probe: bool) -> None:
        with self._lock:
            failed = self._failed.get(file, {})
            if is_probe:
                for it in [it for it, is_certain in failed.items() if pages.start in it and not is_certain]:
                    del failed[it]
            if not failed:
                self._failed.pop(file, None)
            if any(pages.start <= it.start and it.stop <= pages.stop for it in failed):
                raise ReadFailed(errno.EIO, os.strerror(errno.EIO))

    def allow_retry(self, file: Hashable) -> None:
        """Let probes try the file's failed pages once more."""
        with self._lock:
            if failed := self._failed.get(file):
                failed.update(dict.fromkeys(failed, False))

    def forget(self, file: Hashable) -> None:
        """Call this when a file is gone."""
        with self._lock:
            self._failed.pop(file, None)


class RecentReads:
    """Tracks recently read blocks. Threads share it without a lock: a race costs only one more disk read."""

    def __init__(self) -> None:
        self._newer: set[int] = set()
        self._older: set[int] = set()

    def is_reread(self, block: Hashable) -> bool:
        """Record a read of the block, and return whether it was read recently."""
        key = hash(block)
        was_read = key in self._newer or key in self._older
        if len(self._newer) >= HISTORY_SIZE:
            self._older, self._newer = self._newer, set()
        self._newer.add(key)
        return was_read
