"""Encrypts and decrypts large bodies in native threads, so that TLS is not limited to the hub's core.

A thread moves as much of a body as it can within a short time. The connection's greenlet then does the rest as usual,
with its timeouts. So slow peers tie up no threads.
"""

from __future__ import annotations

import functools
import ssl
import time
from collections.abc import Callable
from typing import Any, NamedTuple

try:
    from p2pfs.net import _bulk_tls
except ImportError:  # it is compiled on installation, if a C compiler and OpenSSL's headers are available
    _bulk_tls = None  # type: ignore[assignment]

MAX_JOB_S = 0.05


class Transport(NamedTuple):
    """Blocking calls on one TLS connection. Each stops waiting after the given seconds, and returns a count.

    They raise ConnectionError if the connection is broken. OpenSSL then forbids any further read or write.
    """

    receive: Callable[[memoryview, float], int]
    send: Callable[[list[bytes | memoryview], float], int]
    """Sends pieces in order. TLS requires that the next write is exactly the rest of the piece in which it stopped."""


def native_transport(sock: Any) -> Transport | None:
    """Return the transport of `_bulk_tls.c` for one of gevent's TLS sockets, or None if it is not available."""
    handle = _bulk_tls and _bulk_tls.find(sock._sslobj)
    if handle is None:
        return None
    return Transport(functools.partial(_bulk_tls.receive, handle), functools.partial(_bulk_tls.send, handle))


def python_transport(sock: Any) -> Transport:
    """Like `native_transport`, but it takes the GIL once for each record that it receives."""
    tls, plain = sock._sslobj, sock._sock

    def move(step: Callable[[memoryview], int], view: memoryview, deadline: float) -> int:
        done = 0
        try:
            plain.settimeout(max(0.0, deadline - time.monotonic()))  # makes `ssl` itself wait, without gevent
            while done < len(view) and (count := step(view[done:])):
                done += count
                if time.monotonic() > deadline:
                    plain.settimeout(0.0)
        except (TimeoutError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return done
        except OSError as error:
            raise ConnectionError(error.strerror) from None
        finally:
            plain.settimeout(0.0)
        return done

    def receive(view: memoryview, seconds: float) -> int:
        return move(lambda rest: tls.read(len(rest), rest), view, time.monotonic() + seconds)

    def send(pieces: list[bytes | memoryview], seconds: float) -> int:
        deadline, done = time.monotonic() + seconds, 0
        for piece in pieces:
            done += (count := move(tls.write, memoryview(piece), deadline))
            if count < len(piece):
                break
        return done

    return Transport(receive, send)


class TlsThreads:
    """The threads that the connections of a node share."""

    def __init__(self, run: Callable[..., int], count: int) -> None:
        """`run(fn, *args)` calls `fn` in one of `count` threads, and does not return or raise before it has ended."""
        self._run = run
        self._idle = count

    def transport(self, sock: Any) -> Transport:
        """Return the fastest transport for a socket."""
        return native_transport(sock) or python_transport(sock)

    def try_run(self, fn: Callable[..., int], *args: Any) -> int:
        """Return `fn(*args, MAX_JOB_S)` from a thread, or 0 at once if all are busy."""
        if not self._idle:
            return 0
        self._idle -= 1
        try:
            return self._run(fn, *args, MAX_JOB_S)
        finally:
            self._idle += 1
