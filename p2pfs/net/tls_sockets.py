"""TLS sockets whose failure stays their own.

OpenSSL keeps one queue of errors for each thread. Python's `ssl` leaves a system error in it, such as a broken pipe,
and then raises it for each other connection of that thread that would have to wait (CPython issue 148594). All of a
node's connections share a thread.
"""

import contextlib
import functools
import ssl
from collections.abc import Callable


def isolated[C: ssl.SSLContext](context: C) -> C:
    """Have a context make such sockets, and return it. Every context with sockets must pass through here."""
    context.sslsocket_class = _Socket
    return context


def clear_errors() -> None:
    """Empty this thread's queue. `ssl` has no call for that, but does it when it refuses a list of ciphers."""
    with contextlib.suppress(ssl.SSLError):
        _unused_context().set_ciphers("none")


@functools.cache
def _unused_context() -> ssl.SSLContext:
    return isolated(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


def _clearing[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    def call(*args: P.args, **named: P.kwargs) -> T:
        try:
            return method(*args, **named)
        except ssl.SSLError:  # for these, `ssl` has emptied the queue
            raise
        except OSError:
            clear_errors()
            raise

    return call


class _Socket(ssl.SSLSocket):
    # Each of these may write: a read answers with alerts. The other methods call them.
    do_handshake = _clearing(ssl.SSLSocket.do_handshake)
    read = _clearing(ssl.SSLSocket.read)
    send = _clearing(ssl.SSLSocket.send)
    write = _clearing(ssl.SSLSocket.write)
