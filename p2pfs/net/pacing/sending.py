"""Sends content to a client at its pace. While the client is waited for, only a backlog is held."""

import contextlib
import time
from collections.abc import Callable, Generator
from typing import Protocol

from p2pfs import errors
from p2pfs.net.pacing.hold_timeout import CHECK_S, HoldTimeout, coalesced
from p2pfs.net.pacing.spool import RECORD_BYTES, Backlog, Spool

STALL_S = 1200.0
"""A client that accepts nothing for this long is disconnected.

A reader at 1 KB/s needs about that long to free enough of the sockets' buffers for us to notice.
"""

Chunks = Generator[bytes | memoryview]


class Sink(Protocol):
    """The way to a client."""

    def offer(self, data: memoryview) -> int:
        """Send as much as takes no waiting, and return that count."""

    def await_room(self, seconds: float) -> bool:
        """Wait until `offer` would send something. Return False on timeout."""


class Content:
    """Bytes that can be read again from any offset. Reading them may hold buffers."""

    def __init__(self, read: Callable[[int], Chunks], length: int | None = None) -> None:
        """`read(offset)` yields the rest in chunks, each valid until the next."""
        self.read = read
        self.length = length

    def is_contended(self) -> bool:
        """Return whether others wait for the buffers that reading holds."""
        return False

    def stop_prefetch(self) -> bool:
        """Fetch no further ahead in this `read`. Return whether a chunk after the current one is on its way."""
        return False


class PacedSender:
    """Sends to one client. Its methods raise TimeoutError after STALL_S, and the errors of the sink and the content."""

    def __init__(self, sink: Sink, spool: Spool, check: Callable[[], None] | None = None) -> None:
        """`check` is called while the client is waited for, and may raise."""
        self.sent = 0
        self.is_waiting = False
        """Whether the client is slow, and being served from a backlog."""
        self.has_waited = False
        self._sink = sink
        self._spool = spool
        self._check = check
        self._hold_timeout = HoldTimeout()

    def send(self, content: Content) -> None:
        """Send all of the content."""
        start = self.sent
        while True:
            with contextlib.closing(Backlog(self._spool, is_cache=True)) as backlog:
                if self._send_until_slow(content, self.sent - start, backlog):
                    return
                try:
                    self.drain(backlog)
                except errors.Busy:  # it was lost, so the rest is read again
                    self.await_room()
            if self.sent - start == content.length:
                return

    def _send_until_slow(self, content: Content, offset: int, backlog: Backlog) -> bool:
        """Return True at the end. Otherwise, what was read but not sent is in the backlog, unless that is lost."""
        with contextlib.closing(content.read(offset)) as chunks:
            for chunk in chunks:
                if self._check:
                    self._check()
                if rest := self._send_promptly(memoryview(chunk), content):
                    with contextlib.suppress(errors.P2pfsError):  # the next read meets the error again
                        backlog.append(rest)
                        while content.stop_prefetch() and (further := next(chunks, None)) is not None:
                            backlog.append(further)
                    return False
        return True

    def _send_promptly(self, data: memoryview, content: Content) -> memoryview:
        self._hold_timeout.renew()
        while data:
            count = self._sink.offer(data)
            self.sent += count
            data = data[count:]
            if data and not self._hold_timeout.wait(self._sink.await_room, content.is_contended):
                break
        return data

    def drain(self, backlog: Backlog) -> None:
        """Send all of a backlog. Raises Busy if it is lost."""
        count = 0
        while backlog:
            self.await_room()
            # Expect a little more room than last time: each read from the spool's disk takes a job.
            count = self._sink.offer(backlog.peek(count + RECORD_BYTES))
            self.sent += count
            backlog.consume(count)

    def await_room(self) -> None:
        """Wait until the client takes more."""
        start, self.is_waiting, self.has_waited = time.monotonic(), True, True
        try:
            while not self._sink.await_room(min(coalesced(CHECK_S), STALL_S) if self._check else STALL_S):
                if self._check:
                    self._check()
                if time.monotonic() - start >= STALL_S:
                    raise TimeoutError("the client stopped reading")
        finally:
            self.is_waiting = False
        self._hold_timeout.record_wait(time.monotonic() - start)
