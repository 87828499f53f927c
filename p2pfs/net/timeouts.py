"""Defines connection timeouts, which take the peer's progress into account as well as the elapsed time."""

import _socket
import fcntl
import socket
import struct
import termios
import time
from collections.abc import Callable
from typing import NamedTuple

_BYTES_ACKED = struct.Struct("=120xQ")
"""`tcpi_bytes_acked` in the `tcp_info` of linux/tcp.h."""

_INT = struct.Struct("=i")

PollPeer = Callable[[], bool]
"""Reads any pending message from the peer, and returns whether there was one."""


def no_poll() -> bool:
    """The default `PollPeer`, for callers that expect no message until everything is sent."""
    return False


class TimeLimits(NamedTuple):
    """Deadlines in seconds (docs/internals/PROTOCOL.md section 3)."""

    handshake_s: float = 10.0
    line_s: float = 10.0
    """The wait for the rest of a line, once it has started."""
    progress_s: float = 10.0
    """The wait for any progress on an incoming body."""
    send_stall_s: float = 10.0
    """The wait for any progress on a send. Clients get longer, because a person may be reading the output."""
    body_s: float = 10.0
    """The time for a whole body, plus one second for each `bytes_per_s` bytes."""
    bytes_per_s: float = 1024.0
    control_answer_s: float = 10.0
    """The wait for the first byte of the response to a control verb, unless the caller overrides it."""
    bulk_answer_s: float = 30.0
    """The wait for the first byte of the response to a bulk verb."""
    part_s: float = 60.0
    """The longest pause between the parts of a streaming response."""
    idle_s: float = 300.0
    """The longest pause between requests."""
    record_s: float = 60.0
    """The longest pause between the records of a streaming request."""
    linger_s: float = 2.0
    """The time for a rejected peer to read the error before its connection is closed."""

    def whole_body_s(self, length: int) -> float:
        """Return the timeout for a whole body of this length."""
        return self.body_s + length / self.bytes_per_s


class AckTracker:
    """Tracks how many sent bytes TCP has acknowledged. Always 0 on a Unix socket.

    This shows progress earlier than `send` does: a slow link takes long to free buffer space, and TLS returns only
    after sending a whole piece.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._bytes = self._count()

    def _count(self) -> int:
        if self._sock.family == socket.AF_UNIX:
            return 0
        try:
            info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
            return int(_BYTES_ACKED.unpack(info)[0])
        except OSError:  # closed concurrently
            return 0

    def has_advanced(self) -> bool:
        """Return whether more bytes were acknowledged since the last check."""
        before, self._bytes = self._bytes, self._count()
        return self._bytes > before


def queued_bytes(sock: _socket.socket | socket.socket, request: int) -> int:
    """Return the length of the socket's queue that this ioctl names. Raises OSError."""
    return int(_INT.unpack(fcntl.ioctl(sock.fileno(), request, bytes(_INT.size)))[0])


def has_unacked_data(sock: socket.socket) -> bool:
    """Return whether any sent data is unacknowledged by TCP. Acknowledged data may still be unread by the peer."""
    return bool(queued_bytes(sock, termios.TIOCOUTQ))


class SendTimer:
    """The timeout of one send, which is extended while the peer receives more than a trickle or sends a message."""

    def __init__(self, sock: socket.socket, limits: TimeLimits, size: int, poll_peer: PollPeer) -> None:
        self._sock = sock
        self._acks: AckTracker | None = None
        self._limits = limits
        self._size = size
        self._poll_peer = poll_peer
        self._started = self._last_progress = time.monotonic()

    def renew(self) -> None:
        """Record that the send made progress."""
        self._last_progress = time.monotonic()

    def check(self) -> None:
        """Raise TimeoutError if the send has stalled or is too slow overall. Call this periodically."""
        now, limits = time.monotonic(), self._limits
        if self._poll_peer():
            self._started = self._last_progress = now
        elif self._acks is None or self._acks.has_advanced():
            self._acks = self._acks or AckTracker(self._sock)
            self._last_progress = now
        max_s = limits.send_stall_s + limits.whole_body_s(self._size)
        if now > min(self._last_progress + limits.send_stall_s, self._started + max_s):
            raise TimeoutError
