"""Waits for the body that an HTTP client sends, and decides when it has stalled."""

import _socket
import contextlib
import socket
import termios
import time

from p2pfs import green
from p2pfs.net.timeouts import queued_bytes

MIN_BYTES_PER_S = 1000
STALL_S = 60.0
"""The pause that any client may make. Each MIN_BYTES_PER_S bytes that it has sent earn it another second."""
MAX_STALL_S = 1200.0
WAKE_BYTES = 512 * 1024
"""How much the kernel gathers for a slow client, so that it causes few wake-ups."""


class Inflow:
    """The receiving side of a client's socket. The caller reads, and reports the bytes with `count`."""

    def __init__(self, sock: _socket.socket | socket.socket) -> None:
        self._sock = sock
        self._left_s = STALL_S
        self._queued = 0

    def restart(self) -> None:
        """Begin another body."""
        self._left_s = STALL_S

    def queued_bytes(self) -> int:
        """Return how many bytes the kernel has received and not delivered. Raises OSError."""
        return queued_bytes(self._sock, termios.FIONREAD)

    def count(self, size: int) -> None:
        """Record that bytes were read."""
        self._earn(max(0, size - self._queued))
        self._queued = 0

    def _earn(self, size: int) -> None:
        self._left_s = min(MAX_STALL_S, max(self._left_s, STALL_S) + size / MIN_BYTES_PER_S)

    def wait(self, size: int, seconds: float) -> bool:
        """Wait for `size` bytes or the end of the connection, and return False after `seconds`.

        The kernel gathers them, so a slow client does not wake us for each packet. Raises OSError after a stall.
        """
        start = time.monotonic()
        if size > 1:
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        try:
            is_ready = green.await_readable(self._sock.fileno(), min(seconds, STALL_S))
        finally:
            if size > 1:
                with contextlib.suppress(OSError):
                    self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        self._left_s -= time.monotonic() - start
        if is_ready:
            self._earn(0)  # a part of a TLS record is progress too
        elif (queued := self.queued_bytes()) > self._queued:
            self._earn(queued - self._queued)
            self._queued = queued
        elif self._left_s <= 0:
            raise TimeoutError("timed out")
        return is_ready
