"""Appends lines to a file or to standard output from a thread, so that a slow or full disk delays no request."""

from __future__ import annotations

import contextlib
import fcntl
import io
import logging
import os
import select
import stat
import threading
from collections.abc import Callable, Iterator

from p2pfs import green

log = logging.getLogger(__name__)

STDOUT = "-"
MAX_QUEUED_BYTES = 8 * 1024 * 1024
"""Lines beyond this much are dropped."""
BATCH_S = 0.05
"""How long lines are collected for one write."""
REPORT_S = 60.0
"""The minimum time between two warnings about dropped lines."""


class LogWriter:
    """Queues lines for one target. Several processes may write to it, and it may be renamed or truncated any time."""

    def __init__(self, target: str, format_gap: Callable[[int], bytes]) -> None:
        """`format_gap` returns the line that stands for a number of dropped lines."""
        self.target = target
        self.dropped = 0
        self._format_gap = format_gap
        self._noted = self._reported = 0
        """How many of the dropped lines the target and the node's log know of."""
        self._reason = ""
        self._queue: list[bytes] = []
        self._queued_bytes = 0
        """Includes the lines that are being written."""
        self._file: io.FileIO | None = None
        self._is_closed = False
        self._wake, self._has_dropped, self._done = green.Event(), green.Event(), green.Event()
        self._thread = green.NativePool("access-log", 1)
        self._group = green.Group("access-log")
        self._group.spawn("write", self._run)
        self._reporter = self._group.spawn("report", self._report_regularly)

    def add(self, line: bytes) -> None:
        """Queue a line that ends in a newline, or drop it. Never waits."""
        if self._queued_bytes + len(line) > MAX_QUEUED_BYTES:
            self._drop(1, "it is too slow")
            return
        self._queue.append(line)
        self._queued_bytes += len(line)
        self._wake.set()

    def close(self, wait_s: float) -> None:
        """Write what is queued, and wait for that for at most `wait_s`."""
        self._is_closed = True
        self._wake.set()
        if not self._done.wait(wait_s) and wait_s:
            self._drop(len(self._queue), "it is too slow")
            self._queue = []
            self._group.spawn("report", self._report).join(wait_s)

    def _drop(self, count: int, reason: str) -> None:
        self.dropped, self._reason = self.dropped + count, reason
        self._has_dropped.set()

    def _run(self) -> None:
        while not self._is_closed or self._queue:
            if not self._is_closed:
                self._wake.wait()
                green.sleep(BATCH_S)
            self._wake.clear()
            self._write_queue()
        self._reporter.kill()
        self._report()
        self._thread.run(self._close_file)
        self._thread.close()
        self._done.set()

    def _write_queue(self) -> None:
        lines, self._queue, size, gap = self._queue, [], self._queued_bytes, self.dropped - self._noted
        notes = [self._format_gap(gap)] if gap else []
        written, reason = self._thread.run(self._write, notes + lines)
        self._queued_bytes -= size
        self._noted += gap if written else 0
        if lost := min(len(lines), len(notes) + len(lines) - written):
            self._drop(lost, reason)

    def _report_regularly(self) -> None:
        while self._has_dropped.wait():
            self._has_dropped.clear()
            self._report()
            green.sleep(REPORT_S)

    def _report(self) -> None:
        count, self._reported = self.dropped - self._reported, self.dropped
        if count:  # in a thread, because standard error may be stalled too
            green.run_once("report", lambda: log.warning(
                "dropped %d lines of the access log %s: %s", count, self.target, self._reason,
                extra={"total": self.dropped},
            ))

    # --- in the thread -------------------------------------------------------------------------------

    def _write(self, lines: list[bytes]) -> tuple[int, str]:
        """Return how many of the lines were written, and why the others were not."""
        written = 0
        try:
            file = self._open()
            is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            with _locked(file):
                # Only a short write to a pipe is never mixed with that of a process that takes no lock.
                for data in _batches(lines, 64 * 1024 if is_regular else select.PIPE_BUF):
                    _write_all(file, data, is_regular)
                    written += data.count(b"\n")
        except OSError as error:
            self._close_file()
            return written, error.strerror or str(error)
        return written, ""

    def _open(self) -> io.FileIO:
        if self._file is not None and self.target != STDOUT:
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.stat(self.target), os.fstat(self._file.fileno())):
                    return self._file
            self._close_file()  # it was rotated
        if self._file is None:
            self._file = io.FileIO(1, "w", closefd=False) if self.target == STDOUT else io.FileIO(
                self.target, "a", opener=lambda path, flags: os.open(path, flags, 0o640)
            )
        return self._file

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):  # NFS repeats the error of a write here
                file.close()


@contextlib.contextmanager
def _locked(file: io.FileIO) -> Iterator[None]:
    """Keep the other gateway processes from writing, where the target supports locks."""
    with contextlib.suppress(OSError):
        fcntl.lockf(file, fcntl.LOCK_EX)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            fcntl.lockf(file, fcntl.LOCK_UN)


def _batches(lines: list[bytes], max_bytes: int) -> Iterator[bytes]:
    batch = bytearray()
    for line in lines:
        if batch and len(batch) + len(line) > max_bytes:
            yield bytes(batch)
            batch.clear()
        batch += line
    if batch:
        yield bytes(batch)


def _write_all(file: io.FileIO, data: bytes, is_regular: bool) -> None:
    """Write all of `data`. If the disk fills up, take back what was written, so that no line is left incomplete."""
    done = 0
    try:
        while done < len(data):
            if (count := file.write(data[done:])) is None:  # a full pipe that another process made non-blocking
                threading.Event().wait(BATCH_S)
            done += count or 0
    except OSError:
        if done and is_regular:
            file.truncate(file.seek(-done, os.SEEK_CUR))
        raise
