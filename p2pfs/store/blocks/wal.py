"""Many small blocks are durable once one log has them: to sync a file and a folder for each would take far longer.

Their own files are written without a sync. When a log is full the file system is synced as a whole, beside all other
work, and the log goes. What a crash leaves of logs is put again by the next start. Where the file system
cannot be synced as a whole (`files.has_full_sync`) no log is written.
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
import threading
from collections.abc import Iterable, Iterator

from p2pfs.core.ipld.multihash import SIZES, Multihash, matches
from p2pfs.store.datadir import make_folder, sync_file_system, sync_folder

log = logging.getLogger(__name__)

MIN_BLOCKS = 2
"""A block that comes alone gains too little: its bytes would be written twice."""
MAX_BYTES = 16 * 1024 * 1024
"""Of a log. There are two at most: one is written, and the one before it is about to go."""
_HEAD = struct.Struct(">BI")
"""Lengths of a record's multihash and of its data, which follow."""
Block = tuple[Multihash, memoryview]


class WriteAheadLog:
    """The logs of a store, in a folder of their own."""

    def __init__(self, folder: str, blocks: str) -> None:
        """`blocks`: where the blocks' own files are. Raises OSError."""
        self._folder = folder
        self._blocks = blocks
        self._lock = threading.Lock()
        self._log: _Log | None = None
        self._ending: threading.Thread | None = None
        make_folder(folder)
        self._number = max(self._numbers(), default=0)
        self.is_left = self._number > 0
        """Something is there of an earlier process."""

    def _numbers(self) -> list[int]:
        return sorted(int(name) for name in os.listdir(self._folder) if name.isdigit())

    def left(self) -> Iterator[Block]:
        """What a crash left, whole blocks only."""
        for number in self._numbers():
            with open(self._path(number), "rb") as file:
                yield from _records(memoryview(file.read()))

    def clear(self) -> None:
        """Everything is durable elsewhere. Raises OSError."""
        for number in self._numbers():
            os.unlink(self._path(number))

    @contextlib.contextmanager
    def holding(self, blocks: Iterable[Block]) -> Iterator[bool]:
        """Make blocks durable; their own files have to be written before the caller leaves the `with`.

        False when that is not possible here and now, so that each needs its own sync.
        """
        pieces: list[bytes | memoryview] = []
        for block, data in blocks:
            pieces += (_HEAD.pack(len(block), len(data)), block, data)
        held = self._add(b"".join(pieces))
        try:
            yield held is not None
        finally:
            if held is not None:
                held.leave()

    def _add(self, body: bytes) -> _Log | None:
        with self._lock:
            try:
                if self._log is None or self._log.size + len(body) > MAX_BYTES:
                    if self._ending is not None and self._ending.is_alive():
                        return None
                    self._begin()
                assert self._log is not None
                self._log.add(body)
            except OSError as error:
                log.warning("small blocks are synced one by one: %s: %s", self._folder, error)
                if self._log is not None:
                    self._log.size = MAX_BYTES  # nothing may follow what is broken
                return None
            return self._log

    def _begin(self) -> None:
        """Another log; the one before goes."""
        before, self._log = self._log, None
        if before is not None:
            self._ending = threading.Thread(target=self._end, args=(before,), name="recent", daemon=True)
            self._ending.start()
        self._number += 1
        self._log = _Log(self._path(self._number))
        sync_folder(self._folder)

    def _end(self, ending: _Log) -> None:
        ending.close()
        try:
            sync_file_system(self._blocks)
            os.unlink(ending.path)
        except OSError as error:
            log.warning("%s is kept for the next start: %s", ending.path, error)

    def _path(self, number: int) -> str:
        return os.path.join(self._folder, str(number))

    def close(self) -> None:
        """Have all blocks durable without a log."""
        with self._lock:
            if self._ending is not None:
                self._ending.join()
            if self._log is not None:
                self._end(self._log)
                self._log = None


class _Log:
    """A file that only grows. It has to stay while somebody still writes the files of what it holds."""

    def __init__(self, path: str) -> None:
        """Raises OSError."""
        self.path = path
        self.size = 0
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600)
        self._writers = 0
        self._left = threading.Condition()

    def add(self, body: bytes) -> None:
        """Make it durable; whoever does so has to `leave`. Raises OSError."""
        self.size += len(body)
        if os.write(self._fd, body) < len(body):
            raise OSError("the disk took a part only")
        os.fdatasync(self._fd)
        with self._left:
            self._writers += 1

    def leave(self) -> None:
        """All that was added has its own files."""
        with self._left:
            self._writers -= 1
            self._left.notify_all()

    def close(self) -> None:
        """Wait until all have left."""
        with self._left:
            self._left.wait_for(lambda: not self._writers)
        os.close(self._fd)


def _records(view: memoryview) -> Iterator[Block]:
    """Up to the first that was not written as a whole: a loss of power may leave zeros there, or anything."""
    at = 0
    while at + _HEAD.size <= len(view):
        name_bytes, data_bytes = _HEAD.unpack_from(view, at)
        at += _HEAD.size
        block, data = bytes(view[at : at + name_bytes]), view[at + name_bytes : at + name_bytes + data_bytes]
        at += name_bytes + data_bytes
        if at > len(view) or not block or block[0] not in SIZES or not matches(block, data):
            return
        yield block, data
