"""Holds the bytes that wait for slow clients: in memory up to a limit, and beyond that in temporary files.

The files have no names, so they vanish with the process. Each is encrypted and authenticated with a key that exists
only in memory, so the disk never sees the plaintext of an encrypted object, and damage is detected.
"""

import collections
import contextlib
import logging
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors, green, metrics

log = logging.getLogger(__name__)

RECORD_BYTES = 64 * 1024
"""The unit in which a file is encrypted and read."""
TAG_BYTES = 16
COALESCE_BYTES = 4096
"""Smaller pieces are joined, because each costs memory of its own."""
WARNING_INTERVAL_S = 60.0


class SpoolLimits(NamedTuple):
    """What a spool may use. Sizes are bytes."""

    memory: int = 32 * 1024 * 1024
    directory: str = ""
    disk: int = 0
    reserve_free: int = 0


class Spool:
    """The backlogs of one process. When memory is full, the oldest moves to disk, or is lost if that has no room."""

    def __init__(self, limits: SpoolLimits, run: Callable[..., Any]) -> None:
        """`run(fn, *args)` calls `fn` in a native thread."""
        self.limits = limits
        self.run = run
        self.memory_bytes = 0
        self.disk_bytes = 0
        self._in_memory: dict[Backlog, None] = {}  # oldest first
        self._quiet_until = 0.0

    def has_memory_for(self, size: int) -> bool:
        """Return whether this many more bytes would move nothing to disk."""
        return self.memory_bytes + size <= self.limits.memory

    def _trim(self) -> None:
        while self.memory_bytes > self.limits.memory and self._in_memory:
            oldest = next(iter(self._in_memory))
            try:
                oldest._spill()
            except (OSError, errors.NoSpace) as error:
                victim = oldest if oldest.is_cache else next((it for it in self._in_memory if it.is_cache), oldest)
                victim._lose(error)
                self._report_loss(error)

    def _report_loss(self, reason: Exception) -> None:
        metrics.SPOOL_LOSSES.inc()
        if time.monotonic() >= self._quiet_until:
            self._quiet_until = time.monotonic() + WARNING_INTERVAL_S
            log.warning("slow uploads may be refused, and slow downloads read their blocks again: %s", reason)


class Backlog:
    """The bytes of one transfer, first in and first out. Only one greenlet may use it, and must close it.

    Once it is lost, every method but `close` raises Busy.
    """

    def __init__(self, spool: Spool, is_cache: bool = False) -> None:
        """A cache holds bytes that can be read again. It gets at most half of the disk's limit, and is lost first."""
        self.is_cache = is_cache
        self._spool = spool
        self._file: _SpoolFile | None = None
        """The older bytes."""
        self._pieces: collections.deque[bytes] = collections.deque()
        self._consumed = 0
        """How much of the first record or piece was consumed."""
        self._size = self._memory_bytes = self._disk_bytes = 0
        self._lock = green.Semaphore(1)
        self._loss = ""

    def __len__(self) -> int:
        self._check()
        return self._size

    def append(self, data: bytes | memoryview) -> None:
        """Add bytes at the end. A view is copied."""
        with self._lock:
            self._check()
            if not data:
                return
            is_joined = self._pieces and len(self._pieces[-1]) + len(data) <= COALESCE_BYTES
            self._pieces.append(self._pieces.pop() + data if is_joined else bytes(data))
            self._size += len(data)
            self._count(memory=len(data))
            self._spool._in_memory.setdefault(self)
        del data  # or it would stay in memory while this greenlet waits for the disk
        self._spool._trim()

    def peek(self, size: int = RECORD_BYTES) -> memoryview:
        """Return some of the first bytes. Of those on disk, about `size` are read."""
        with self._lock:
            self._check()
            if self._file is None:
                return memoryview(self._pieces[0])[self._consumed :]
            try:
                return memoryview(self._spool.run(self._file.read, self._consumed + size))[self._consumed :]
            except (OSError, InvalidTag) as error:
                log.warning("a spool file in %s cannot be read: %r", self._spool.limits.directory, error)
                self._loss = "the spool cannot be read"
                raise self._error() from None

    def consume(self, count: int) -> None:
        """Remove the first bytes."""
        with self._lock:
            self._check()
            self._size -= count
            self._consumed += count
            if self._file is not None:
                self._consumed -= self._file.discard(self._consumed)
                if self._file.is_empty:
                    self._close_file()
            while self._file is None and self._pieces and len(self._pieces[0]) <= self._consumed:
                size = len(self._pieces.popleft())
                self._consumed -= size
                self._count(memory=-size)

    def read_into(self, view: memoryview) -> None:
        """Move the first bytes into a view, which must not be longer than the backlog."""
        done = 0
        while done < len(view):
            piece = self.peek(len(view) - done)[: len(view) - done]
            view[done : done + len(piece)] = piece
            self.consume(len(piece))
            done += len(piece)

    def take(self, size: int) -> bytes:
        """Remove and return the first `size` bytes, or all if there are fewer."""
        pieces, size = [], min(size, len(self))
        while size:
            pieces.append(self.peek(size)[:size])
            self.consume(len(pieces[-1]))
            size -= len(pieces[-1])
        return b"".join(pieces)

    def close(self) -> None:
        """Discard the bytes."""
        with self._lock:
            self._pieces.clear()
            self._size = self._consumed = 0
            self._count(memory=-self._memory_bytes)
            self._close_file()

    def _check(self) -> None:
        if self._loss:
            raise self._error()

    def _error(self) -> errors.Busy:
        return errors.Busy(f"the data of this slow transfer could not be kept: {self._loss}; try again later")

    def _count(self, memory: int = 0, disk: int = 0) -> None:
        self._memory_bytes += memory
        self._disk_bytes += disk
        self._spool.memory_bytes += memory
        self._spool.disk_bytes += disk
        if not self._memory_bytes:
            self._spool._in_memory.pop(self, None)

    def _close_file(self) -> None:
        if self._file is not None:
            file, self._file = self._file, None
            self._count(disk=-self._disk_bytes)
            self._spool.run(file.close)  # freeing its blocks may wait for the disk

    def _spill(self) -> None:
        """Move the pieces to the file. This runs in the greenlet that needs the memory. Raises NoSpace, OSError."""
        with self._lock:
            spool, size = self._spool, self._memory_bytes
            if not size:
                return
            if spool.disk_bytes + size > spool.limits.disk // (2 if self.is_cache else 1):
                raise errors.NoSpace("the spool is full, see [node] spool")
            # Count it as moved already, so that other greenlets do not spill more than is needed.
            self._count(memory=-size, disk=size)
            file = self._file or _SpoolFile()
            try:
                spool.run(file.write, self._pieces, spool.limits, spool.disk_bytes)
            except BaseException:
                self._count(memory=size, disk=-size)
                spool._in_memory.setdefault(self)
                if file is not self._file:
                    file.close()
                else:
                    file.undo_write()
                raise
            self._file = file
            self._pieces.clear()

    def _lose(self, reason: Exception) -> None:
        if self._memory_bytes:
            self._loss = str(reason)
            self.close()


class _SpoolFile:
    """A queue of encrypted records in a temporary file. `read`, `write` and `close` run in native threads."""

    def __init__(self) -> None:
        self._cipher = AESGCM(os.urandom(32))
        self._fd = -1
        self._records: collections.deque[_Record] = collections.deque()
        self._end = self._last_write = 0

    @property
    def is_empty(self) -> bool:
        """Whether all records were discarded."""
        return not self._records

    def write(self, pieces: Sequence[bytes], limits: SpoolLimits, spool_bytes: int) -> None:
        """Append the pieces. `spool_bytes` is the size of all files with them. Raises NoSpace, OSError."""
        self._last_write = self._end
        free = os.statvfs(limits.directory)
        # Blocks need space too, so take at most half of what is free above the reserve.
        if free.f_bavail * free.f_frsize - limits.reserve_free < spool_bytes + sum(map(len, pieces)):
            raise errors.NoSpace("the disk has no room for the spool")
        if self._fd < 0:
            with tempfile.TemporaryFile(dir=limits.directory, buffering=0) as file:
                self._fd = os.dup(file.fileno())
        data = memoryview(b"".join(pieces))
        for start in range(0, len(data), RECORD_BYTES):
            record = _Record(self._end, min(RECORD_BYTES, len(data) - start))
            self._end += record.size + TAG_BYTES  # also if the write fails: the offset is the nonce
            sealed = self._cipher.encrypt(record.nonce, data[start : start + record.size], None)
            if os.pwrite(self._fd, sealed, record.offset) < len(sealed):
                raise errors.NoSpace("the disk has no room for the spool")
            self._records.append(record)

    def undo_write(self) -> None:
        """Forget the records of the last `write`."""
        while self._records and self._records[-1].offset >= self._last_write:
            self._records.pop()

    def read(self, size: int) -> bytes:
        """Return the first records that have `size` bytes together, or all. Raises OSError, InvalidTag."""
        pieces = []
        for record in self._records:
            sealed = os.pread(self._fd, record.size + TAG_BYTES, record.offset)
            pieces.append(self._cipher.decrypt(record.nonce, sealed, None))
            if (size := size - record.size) <= 0:
                break
        return b"".join(pieces)

    def discard(self, size: int) -> int:
        """Forget the records that lie within the first `size` bytes, and return their total size."""
        left = size
        while self._records and self._records[0].size <= left:
            left -= self._records.popleft().size
        return size - left

    def close(self) -> None:
        """Delete the file."""
        if self._fd >= 0:
            with contextlib.suppress(OSError):
                os.close(self._fd)


class _Record(NamedTuple):
    offset: int
    size: int

    @property
    def nonce(self) -> bytes:
        """The GCM nonce, which no other record of the file has."""
        return self.offset.to_bytes(12, "big")
