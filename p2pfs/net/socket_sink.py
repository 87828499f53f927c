"""Sends as much as a socket takes without waiting, so that a slow reader does not hold up the sender."""

import os
import select
import socket
import termios
from collections.abc import Callable

from p2pfs.base import linux
from p2pfs.net.timeouts import queued_bytes

MAX_UNSENT_BYTES = 1280 * 1024
"""The limit on unsent bytes in a client's socket, with room for a leaf. It is writable again when half have left."""
MIN_THREAD_BYTES = 512 * 1024
"""Less is sent in the time that a thread would take to wake up."""
TLS_SEND_S = 60.0
"""The timeout for bytes that should have fitted, but did not because the kernel lacks memory."""
SIOCOUTQNSD = 0x894B
"""The request of linux/sockios.h for the number of unsent bytes."""


def limit_unsent(sock: socket.socket) -> None:
    """Keep a slow client from filling megabytes of the kernel's memory. A listener passes this on."""
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)


class SocketSink:
    """The sending side of a socket, plain or TLS. Its methods raise OSError."""

    def __init__(self, sock: socket.socket, run: Callable[..., int] | None = None) -> None:
        """`run(fn, *args)` calls `fn` in a native thread, which then does the copying. It never waits for the peer."""
        self._sock = sock
        self._run = run

    def await_room(self, seconds: float) -> bool:
        """Wait until a send would not block, and return False on timeout."""
        poll = select.poll()  # select.select fails for descriptors from 1024 on
        poll.register(self._sock, select.POLLOUT)
        return bool(poll.poll(1000 * seconds))

    def room(self) -> int:
        """Return how many bytes a TCP socket takes now, given `limit_unsent`. After `await_room`, it is above 0."""
        # Linux calls a socket writable once a third of its buffer is free. Not all of that is for payload.
        size = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) * 3 // 4
        free = size - queued_bytes(self._sock, termios.TIOCOUTQ)
        return max(0, min(free, MAX_UNSENT_BYTES * 7 // 8 - self.unsent_bytes()))

    def unsent_bytes(self) -> int:
        """Return how many bytes a TCP socket holds that the peer has had no room for yet."""
        return queued_bytes(self._sock, SIOCOUTQNSD)

    def offer(self, data: memoryview) -> int:
        """Send as much as takes no waiting, and return that count."""
        self._sock.settimeout(TLS_SEND_S)  # a socket with a timeout has a non-blocking descriptor
        if hasattr(self._sock, "_sslobj"):
            # OpenSSL must be given the same bytes until it has sent them all, so it gets only what fits.
            if room := self.room():
                return self._sock.send(data[:room])
            self._sock.getpeername()  # raises after a reset, which leaves the socket writable and its queue full
            return 0
        if self._run is None or len(data) < MIN_THREAD_BYTES:
            return _write(self._sock.fileno(), data)
        return self._run(_write, self._sock.fileno(), data)


def _write(fd: int, data: memoryview) -> int:
    try:
        return os.write(fd, data)
    except BlockingIOError:
        return 0
