"""The access log (`[log] access`): a JSON line for each request that a gateway process receives.

The server knows client, status, sizes and times. An application adds what a request meant, under DETAILS. A thread
writes the lines, so that a slow or full disk delays no request.
"""

import contextlib
import fcntl
import io
import json
import logging
import os
import random
import re
import select
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any
from urllib.parse import unquote
from wsgiref.types import WSGIEnvironment

from p2pfs import green
from p2pfs.access import temporary_credentials, tokens
from p2pfs.access.principal import Principal
from p2pfs.shares import share_links

log = logging.getLogger(__name__)

DETAILS = "p2pfs.access"
"""The WSGI environ key for the further fields of each of a request's lines: an iterable, which is read once the
response is made. The first line is the request's own. Empty values are omitted."""
MAX_TEXT_CHARS = 1024
FLUSH_S = 1.0
"""How long a process that stops waits for its last lines to be written."""
_CREDENTIAL = re.compile(
    rf"((?:signature|token|#k|%23k)(?:=|%(?:25)*3d)|{tokens.PREFIX}|{temporary_credentials.PREFIX}).*",
    re.IGNORECASE | re.DOTALL
)
_SHARE_SECRET = re.compile(rf"^(/*{share_links.URL_PREFIX.strip('/')}/+[^/]{{32}})[^/]+", re.IGNORECASE)
"""Unlike `share_links.redacted`, this also covers a mistyped link."""

STDOUT = "-"
MAX_QUEUED_BYTES = 8 * 1024 * 1024
"""Lines beyond this much are dropped."""
BATCH_S = 0.05
"""How long lines are collected for one write."""
REPORT_S = 60.0
"""The minimum time between two warnings about dropped lines."""


def redacted(path: str) -> str:
    """Return a decoded path without a share link's secret, or the credentials of a URL that was escaped as a whole."""
    return _SHARE_SECRET.sub(r"\1...", _CREDENTIAL.sub(r"\1...", share_links.redacted(path)))


def caller_fields(principal: Principal) -> dict[str, str]:
    """Return the fields that say who made a request."""
    return {"access_key": principal.access_key, "token_id": principal.id, "user": principal.user}


class AccessLog:
    """Formats requests, and hands the lines to a writer."""

    def __init__(self) -> None:
        self._writer: LogWriter | None = None

    @property
    def is_on(self) -> bool:
        """Whether requests are logged."""
        return self._writer is not None

    def configure(self, target: str) -> None:
        """Write to a file, to standard output (`-`), or nowhere (empty)."""
        if target != (self._writer.target if self._writer else ""):
            self.close(0.0)
            if target:
                self._writer = LogWriter(target, lambda count: _line({"time": _now(), "dropped": count}))

    def close(self, wait_s: float = FLUSH_S) -> None:
        """Write the queued lines, and turn the log off."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close(wait_s)

    def record_other_lines(self, environ: WSGIEnvironment, peer: str, started: float, status: int) -> None:
        """Log all but a request's own line before the response is sent, so that a slow client keeps only that one."""
        lines = _details(environ)
        environ[DETAILS] = lines[:1]
        if lines[1:]:
            self.record(environ | {DETAILS: lines[1:]}, peer, started, status=status)

    def record(self, environ: Mapping[str, Any], peer: str, started: float, **outcome: Any) -> None:
        """Log a request from the address `peer` that began at the monotonic time `started`. It may be malformed."""
        if self._writer is None:
            return
        common = {
            "time": _now(), "request_id": f"{random.getrandbits(64):016X}", "port": int(environ["SERVER_PORT"]),
            "client": environ.get("REMOTE_ADDR") or peer, "method": environ.get("REQUEST_METHOD"), **outcome,
            "duration_ms": round(1000 * (time.monotonic() - started), 1),
        }
        path = redacted(unquote(environ.get("RAW_URI", "").partition("?")[0]))
        for details in _details(environ):
            self._writer.add(_line({**common, "path": path, **details}))


ACCESS_LOG = AccessLog()
"""The log of all servers in this process."""


def _details(environ: Mapping[str, Any]) -> list[Mapping[str, object]]:
    try:
        return list(environ.get(DETAILS, [{}]))
    except Exception:
        log.exception("cannot describe a request for the access log")
        return [{}]


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _line(fields: Mapping[str, Any]) -> bytes:
    """Encode as ASCII, so that no name can end a line or control a terminal."""
    shown = {
        name: value[:MAX_TEXT_CHARS] if isinstance(value, str) else value
        for name, value in fields.items() if value not in ("", None)
    }
    return json.dumps(shown, separators=(",", ":")).encode() + b"\n"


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
