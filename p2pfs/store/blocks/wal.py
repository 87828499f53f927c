"""A write-ahead log that makes a batch of small blocks durable with one sync instead of two per block.

The blocks' own files are written without a sync. When a log is full, a background thread syncs the whole file system
and deletes the log. Logs left by a crash are replayed at the next start. No log is written where the whole file system
cannot be synced (see `datadir.has_full_sync`).
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
import threading
import time
from collections.abc import Iterable, Iterator

from p2pfs.core.ipld.multihash import DIGEST_SIZES, Multihash, matches
from p2pfs.store.datadir import make_folder, sync_file_system_of, sync_folder

log = logging.getLogger(__name__)

MIN_BLOCKS = 2
"""Logging a single block gains too little to justify writing its bytes twice."""
MAX_BYTES = 16 * 1024 * 1024
"""The size limit of a log. At most two exist: the active one, and the previous one until it is deleted."""
MAX_BLOCKS = 4096
"""A log with this many blocks is retired early: a start after a crash looks at the file of each."""
MAX_AGE_S = 30.0
"""So is a log of this age. Linux then writes the files back anyway."""
_HEADER = struct.Struct(">BI")
"""The record header: the lengths of the multihash and the data that follow it."""
Block = tuple[Multihash, memoryview]


class WriteAheadLog:
    """The log files of a store, in their own directory."""

    def __init__(self, folder: str, blocks: str) -> None:
        """`blocks` is the directory of the block files. Raises OSError."""
        self._folder = folder
        self._blocks = blocks
        self._lock = threading.Lock()
        self._log: _WalFile | None = None
        self._retiring: threading.Thread | None = None
        make_folder(folder)
        self._number = max(self._numbers(), default=0)
        self.needs_replay = self._number > 0
        """Whether an earlier process left logs to replay."""

    def _numbers(self) -> list[int]:
        return sorted(int(name) for name in os.listdir(self._folder) if name.isdigit())

    def replay(self) -> Iterator[Block]:
        """Yield the intact blocks from the logs that a crash left."""
        for number in self._numbers():
            with open(self._path(number), "rb") as file:
                yield from records(memoryview(file.read()))

    def clear(self) -> None:
        """Delete all logs. Their blocks must already be durable elsewhere. Raises OSError."""
        for number in self._numbers():
            os.unlink(self._path(number))

    @contextlib.contextmanager
    def logged(self, blocks: Iterable[Block]) -> Iterator[bool]:
        """Make blocks durable in the log. The caller must write their files before leaving the `with` block.

        Yields False if the log cannot take them now, in which case each block needs its own sync.
        """
        pieces: list[bytes | memoryview] = []
        for block, data in blocks:
            pieces += (_HEADER.pack(len(block), len(data)), block, data)
        wal_file = self._add(b"".join(pieces), len(pieces) // 3)
        try:
            yield wal_file is not None
        finally:
            if wal_file is not None:
                wal_file.release()

    def _add(self, body: bytes, blocks: int) -> _WalFile | None:
        with self._lock:
            try:
                if self._log is not None and self._log.size + len(body) > MAX_BYTES and not self._begin_retiring():
                    return None
                if self._log is not None and self._log.blocks >= MAX_BLOCKS:
                    self._begin_retiring()
                if self._log is None:
                    self._number += 1
                    self._log = _WalFile(self._path(self._number), self._blocks)
                    sync_folder(self._folder)
                self._log.add(body)
                self._log.blocks += blocks
            except OSError as error:
                log.warning("small blocks are synced one by one: %s: %s", self._folder, error)
                if self._log is not None:
                    self._log.size = MAX_BYTES  # never append after a broken record
                return None
            return self._log

    def retire_if_old(self) -> None:
        """Call this regularly, so that a start replays only the last moments before a crash."""
        if (wal_file := self._log) is not None and time.monotonic() >= wal_file.created_at + MAX_AGE_S:
            with self._lock:
                if wal_file is self._log:
                    self._begin_retiring()

    def _begin_retiring(self) -> bool:
        """Retire the active log in the background. Returns False if that has to wait."""
        if self._retiring is not None and self._retiring.is_alive():
            return False
        thread = threading.Thread(target=self._retire, args=(self._log,), name="recent", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the limit of threads
            return False
        self._retiring, self._log = thread, None
        return True

    def _retire(self, wal_file: _WalFile) -> None:
        try:
            wal_file.close(syncs_blocks=True)
            os.unlink(wal_file.path)
        except OSError as error:
            log.warning("%s is kept for the next start: %s", wal_file.path, error)

    def _path(self, number: int) -> str:
        return os.path.join(self._folder, str(number))

    def abandon(self) -> None:
        """Release the open log of a disk that is gone. It is replayed when the disk returns."""
        with self._lock:
            wal_file, self._log = self._log, None
        if wal_file is not None:
            with contextlib.suppress(OSError):
                wal_file.close()

    def close(self) -> None:
        """Sync the block files and delete the logs."""
        with self._lock:
            if self._retiring is not None:
                self._retiring.join()
            if self._log is not None:
                self._retire(self._log)
                self._log = None


class _WalFile:
    """An append-only log file. It must be kept until the files of all its blocks have been written."""

    def __init__(self, path: str, blocks: str) -> None:
        """`blocks` is the directory of the block files. Raises OSError."""
        self.path = path
        self.size = self.blocks = 0
        self.created_at = time.monotonic()
        # A descriptor that is opened after a write error misses it, once any other `syncfs` has reported it.
        self._blocks_fd = os.open(blocks, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600)
        except OSError:
            os.close(self._blocks_fd)
            raise
        self._writers = 0
        self._writer_done = threading.Condition()

    def add(self, body: bytes) -> None:
        """Append records durably. The caller must call `release` afterwards. Raises OSError."""
        self.size += len(body)
        if os.write(self._fd, body) < len(body):
            raise OSError("short write")
        os.fdatasync(self._fd)
        with self._writer_done:
            self._writers += 1

    def release(self) -> None:
        """Signal that the block files for one `add` have been written."""
        with self._writer_done:
            self._writers -= 1
            self._writer_done.notify_all()

    def close(self, syncs_blocks: bool = False) -> None:
        """Wait for all writers to `release`, sync their files if asked to, and close the log. Raises OSError."""
        with self._writer_done:
            self._writer_done.wait_for(lambda: not self._writers)
        try:
            os.close(self._fd)
            if syncs_blocks:
                sync_file_system_of(self._blocks_fd)
        finally:
            os.close(self._blocks_fd)


def records(view: memoryview) -> Iterator[Block]:
    """Yield records up to the first incomplete one, where a power loss may have left zeros or garbage."""
    offset = 0
    while offset + _HEADER.size <= len(view):
        hash_bytes, data_bytes = _HEADER.unpack_from(view, offset)
        offset += _HEADER.size
        block, data = bytes(view[offset : offset + hash_bytes]), view[
            offset + hash_bytes : offset + hash_bytes + data_bytes
        ]
        offset += hash_bytes + data_bytes
        if offset > len(view) or not block or block[0] not in DIGEST_SIZES or not matches(block, data):
            return
        yield block, data
