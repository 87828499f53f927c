"""Moves large bodies in native threads, so that TLS and the kernel's copies are not limited to the hub's core.

A thread moves as much of a body as it can within a short time. The connection's greenlet then does the rest as usual,
with its timeouts. So slow peers tie up no threads.
"""

import _socket
import functools
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from p2pfs.net import tls_sockets

try:
    from p2pfs.net import _bulk_tls
except ImportError:  # it is compiled on installation, if a C compiler and OpenSSL's headers are available
    _bulk_tls = None  # type: ignore[assignment]

MAX_JOB_S = 0.05
BRIEF_JOB_S = 0.003
"""Long enough for a process on this machine to copy a block, of which its socket holds only a fifth."""


class Transport(NamedTuple):
    """Blocking calls on one connection. Each stops waiting after the given seconds, and returns a count.

    They raise ConnectionError if the connection is broken. OpenSSL then forbids any further read or write.
    """

    receive: Callable[[memoryview, float], int]
    send: Callable[[list[bytes | memoryview], float], int]
    """Sends pieces in order. TLS requires that the next write is exactly the rest of the piece in which it stopped."""

    def receive_all(self, views: list[memoryview], seconds: float) -> int:
        """Like `receive`, for views that are filled in order."""
        return _in_order(lambda view, deadline: self.receive(view, deadline - time.monotonic()), views, seconds)


def native_transport(sock: Any) -> Transport | None:
    """Return the transport of `_bulk_tls.c` for one of gevent's TLS sockets, or None if it is not available."""
    handle = _bulk_tls and _bulk_tls.find(sock._sslobj)
    if handle is None:
        return None
    return Transport(functools.partial(_bulk_tls.receive, handle), functools.partial(_bulk_tls.send, handle))


def python_transport(sock: Any) -> Transport:
    """Like `native_transport`, but it takes the GIL once for each record that it receives."""
    tls = sock._sslobj
    return _transport(
        lambda view, deadline: _move(sock._sock, lambda rest: tls.read(len(rest), rest), view, deadline),
        lambda view, deadline: _move(sock._sock, tls.write, view, deadline),
    )


def plain_transport(sock: Any) -> Transport:
    """Return the transport for one of gevent's sockets without TLS. A greenlet may use its other direction meanwhile.
    """
    def move(step: Callable[[_socket.socket, memoryview], int], view: memoryview, deadline: float) -> int:
        own = _socket.socket(family, _socket.SOCK_STREAM, 0, fd)  # a timeout on `sock` would block the hub
        try:
            return _move(own, functools.partial(step, own), view, deadline)
        finally:
            own.detach()

    family, fd = sock.family, sock.fileno()
    return _transport(functools.partial(move, _socket.socket.recv_into), functools.partial(move, _socket.socket.send))


def _transport(read: Callable[[memoryview, float], int], write: Callable[[memoryview, float], int]) -> Transport:
    """`read` and `write` move a view until a deadline."""
    return Transport(lambda view, seconds: read(view, time.monotonic() + seconds), functools.partial(_in_order, write))


def _in_order(move: Callable[[memoryview, float], int], pieces: Sequence[bytes | memoryview], seconds: float) -> int:
    deadline, done = time.monotonic() + seconds, 0
    for piece in pieces:
        done += (count := move(memoryview(piece), deadline))
        if count < len(piece):
            break
    return done


def _move(sock: _socket.socket, step: Callable[[memoryview], int], view: memoryview, deadline: float) -> int:
    done = 0
    try:
        sock.settimeout(max(0.0, deadline - time.monotonic()))  # makes `step` itself wait, without gevent
        while done < len(view) and (count := step(view[done:])):
            done += count
            if time.monotonic() > deadline:
                sock.settimeout(0.0)
    except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
        return done
    except OSError as error:
        if isinstance(error, TimeoutError) and error.errno is None:  # with ETIMEDOUT, the kernel gave up on the peer
            return done
        tls_sockets.clear_errors()
        raise ConnectionError(error.strerror) from None
    finally:
        sock.settimeout(0.0)
    return done


def fastest_transport(sock: Any) -> Transport:
    """Return the best transport for one of gevent's sockets."""
    return (native_transport(sock) or python_transport(sock)) if hasattr(sock, "_sslobj") else plain_transport(sock)


class BodyThreads:
    """The threads that the connections of a process share."""

    def __init__(self, run: Callable[..., int], count: int) -> None:
        """`run(fn, *args)` calls `fn` in one of `count` threads, and does not return or raise before it has ended."""
        self._run = run
        self._idle = count

    def transport(self, sock: Any) -> Transport:
        """Return the fastest transport for a socket."""
        return fastest_transport(sock)

    def try_run(self, fn: Callable[..., int], *args: Any, is_brief: bool = False) -> int:
        """Return `fn(*args, seconds)` from a thread, or 0 at once if all are busy."""
        if not self._idle:
            return 0
        self._idle -= 1
        try:
            return self._run(fn, *args, BRIEF_JOB_S if is_brief else MAX_JOB_S)
        finally:
            self._idle += 1
