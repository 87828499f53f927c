"""A file object whose content becomes a new version. It feeds an ordinary store, which runs in a thread."""

import contextlib
import io
import os
import pickle
import queue
import sys
import threading
import warnings
from collections.abc import Buffer, Callable
from types import TracebackType
from typing import IO, cast

from p2pfs import errors
from p2pfs.client.upload.receipts import Stored
from p2pfs.protocol.verbs import MAX_PART

MAX_QUEUED = 2
POLL_S = 1.0

Store = Callable[[IO[bytes]], Stored]


class Feed:
    """The source of a store in another thread. It holds no reference to its writer, so that can be dropped."""

    def __init__(self, store: Store) -> None:
        self.is_abandoned = False
        """A flag without a lock, since a finalizer may set it in any thread, and after a fork."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called again and again while the writer pauses."""
        self._pieces: queue.Queue[bytes] = queue.Queue(MAX_QUEUED)
        self._outcome: Stored | BaseException = errors.InternalError("the store has not ended")
        self._thread = threading.Thread(target=self._run, args=(store,), name="p2pfs-store", daemon=True)
        self._thread.start()

    def _run(self, store: Store) -> None:
        try:
            self._outcome = store(cast(IO[bytes], self))
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            self._outcome = error
        self._pieces.shutdown(immediate=True)

    def read(self, size: int) -> bytes:
        """Return the next piece, or nothing at the end. Raises Interrupted if the file was discarded."""
        while not self.is_abandoned:
            try:
                return self._pieces.get(timeout=POLL_S)
            except queue.Empty:
                self.on_wait()
        raise errors.Interrupted("the file was discarded")

    def put(self, piece: bytes) -> None:
        """Hand a piece over, or the empty end. The store's own timeouts limit the wait. Raises its error."""
        with contextlib.suppress(queue.ShutDown):
            self._pieces.put(piece)
            return
        self.result()

    def result(self) -> Stored:
        """Wait for the store's end."""
        self._thread.join()
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        return self._outcome


class VersionWriter(io.BufferedIOBase):
    """What `Client.open(name, "wb")` returns. It cannot seek. Only a clean `close` makes the version appear."""

    mode = "wb"

    def __init__(self, label: str, store: Store) -> None:
        self.stored: Stored | None = None
        """The result, after a clean close."""
        self._label, self._store = label, store
        self._feed: Feed | None = None
        self._buffer = bytearray()
        self._size = 0
        self._failure: BaseException | None = None
        self._is_wrapper_dropped = False
        self._pid, self._handled_at_open = os.getpid(), sys.exception()
        self._lock = threading.RLock()

    def writable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the number of bytes written."""
        return self._size

    def write(self, data: Buffer, /) -> int:
        """Take all of `data`. Raises what `Client.store` raises; the file can then no longer be stored."""
        if not memoryview(data).c_contiguous:  # the memory of a transposed array is that of the original
            raise BufferError("the buffer is not C-contiguous")
        with pickle.PickleBuffer(data).raw() as view, self._lock:  # unlike `cast`, it takes arrays of any shape
            self._check_usable()
            try:
                done = 0
                while len(view) - done > (room := MAX_PART - len(self._buffer)):
                    self._feed = self._feed or Feed(self._store)
                    self._feed.put(b"".join((self._buffer, view[done : done + room])))
                    self._buffer, done = bytearray(), done + room
                self._buffer += view[done:]
            except BaseException as error:  # a part of the data is missing now
                self._failure = error
                self._abandon()
                raise
            self._size += len(view)
            return len(view)

    def close(self) -> None:
        """Store the version, and return once it is durable. Raises what `Client.store` raises.

        A wrapper such as `io.TextIOWrapper` also closes its file when its `with` block fails. So if an exception is
        being handled that came after the opening, nothing is stored, and that exception is raised again.
        """
        if self._is_wrapper_dropped:
            self._is_wrapper_dropped = False
        elif not self.closed and (error := sys.exception()) not in (None, self._handled_at_open):
            self.discard()
            assert error is not None
            error.add_note(f"p2pfs: {self._label!r} was closed during this exception, so nothing was stored")
            raise error
        else:
            self._finish()

    def _finish(self) -> None:
        self.commit()

    def commit(self) -> None:
        """Like `close`, even while an exception is being handled."""
        with self._lock:
            if self.closed:
                return
            try:
                self._check_usable()
                if self._feed is None:  # it needs no thread, and can be sent again if the node fails
                    self.stored = self._store(io.BytesIO(self._buffer))
                else:
                    self._feed.put(bytes(self._buffer))
                    self._feed.put(b"")
                    self.stored = self._feed.result()
            finally:
                self.discard()

    def discard(self) -> None:
        """Close the file without storing anything."""
        self._abandon()
        self._handled_at_open = self._failure = None
        super().close()

    def _abandon(self) -> None:
        self._buffer = bytearray()
        if self._feed is not None:
            self._feed.is_abandoned = True

    def _check_usable(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on a closed file")
        if self._pid != os.getpid():
            raise errors.UsageError(f"{self._label!r} was opened before a fork; open it in the process that writes")
        if self._failure is not None:
            raise errors.Interrupted(f"{self._label!r} is not stored, since a write has failed") from self._failure

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close() if kind is None else self.discard()

    def _dealloc_warn(self, wrapper: object) -> None:
        """The wrappers of `io` call this when they are dropped, and then `close`, which nobody has asked for."""
        self._is_wrapper_dropped = True

    def __del__(self) -> None:
        if not self.closed:
            self.discard()
            if self._pid == os.getpid():
                # Python hides a ResourceWarning, and other files are saved in this case.
                warnings.warn(f"p2pfs: {self._label!r} was not closed, so nothing was stored", RuntimeWarning, 2)
