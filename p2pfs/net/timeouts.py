"""For how long to wait for the other end of a connection: by what it takes and says, not by the clock alone."""

from __future__ import annotations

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

Hear = Callable[[], bool]
"""Reads what the other end says, if anything; did it?"""


def hear_nothing() -> bool:
    """For who expects no word before everything is sent."""
    return False


class Limits(NamedTuple):
    """Deadlines in seconds (docs/PROTOCOL.md section 3)."""

    handshake_s: float = 10.0
    line_s: float = 10.0
    """The rest of a line, once it began."""
    progress_s: float = 10.0
    """Some progress of a body that comes."""
    taking_s: float = 10.0
    """Some progress of what we send; a client may pause for longer, its reader may be a person."""
    body_s: float = 10.0
    """A body as a whole, and one second more for each `bytes_per_s`."""
    bytes_per_s: float = 1024.0
    control_answer_s: float = 10.0
    """The first byte of an answer to a control verb, where the caller names no other."""
    bulk_answer_s: float = 30.0
    """The first byte of an answer to a bulk verb."""
    part_s: float = 60.0
    """Between the parts of a streaming answer."""
    idle_s: float = 300.0
    """Between requests."""
    record_s: float = 60.0
    """Between the records of a streaming request."""
    linger_s: float = 2.0
    """How long a refused peer may take to hear why, before its connection is closed."""

    def whole_body_s(self, length: int) -> float:
        """How long a body of that length may take."""
        return self.body_s + length / self.bytes_per_s


class Taken:
    """How much of what we sent has arrived, as the kernel knows it; of a unix socket nothing.

    A slow link takes some long before there is room for more, and TLS tells only when it is rid of all of a piece.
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
        except OSError:  # closed meanwhile
            return 0

    def has_grown(self) -> bool:
        """Since the last look."""
        before, self._bytes = self._bytes, self._count()
        return self._bytes > before


def is_on_its_way(sock: socket.socket) -> bool:
    """Is there anything sent by TCP that the other end's host has not confirmed? Its program may not have read it."""
    count = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(_INT.size))
    return bool(_INT.unpack(count)[0])


class Timeouts:
    """With who takes what we send: it lasts while he takes more than a trickle of it, or says something."""

    def __init__(self, sock: socket.socket, limits: Limits, size: int, hear: Hear) -> None:
        self._sock = sock
        self._taken: Taken | None = None
        self._limits = limits
        self._size = size
        self._hear = hear
        self._begun = self._moved = time.monotonic()

    def renew(self) -> None:
        """Something was taken."""
        self._moved = time.monotonic()

    def check(self) -> None:
        """Call it from time to time. Raises TimeoutError when nothing was taken for too long, or too little in all."""
        now, limits = time.monotonic(), self._limits
        if self._hear():
            self._begun = self._moved = now
        elif self._taken is None or self._taken.has_grown():
            self._taken = self._taken or Taken(self._sock)
            self._moved = now
        most_s = limits.taking_s + limits.whole_body_s(self._size)
        if now > min(self._moved + limits.taking_s, self._begun + most_s):
            raise TimeoutError
