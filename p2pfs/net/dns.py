"""Resolves host names with a timeout, which the system resolver does not offer, and opens TCP connections to them.

Each name is looked up in its own native thread, so a slow name delays no other. Callers wait with `poll`, which works
for both threads and greenlets, up to their own deadline. `socket.getaddrinfo` guarantees neither: gevent runs all
lookups in a pool of ten threads, even for numeric addresses.
"""

import _socket
import os
import select
import socket
import threading
import time
import weakref
from typing import Any, ClassVar, NamedTuple
lazy import copy

MAX_LOOKUPS = 256
"""The limit on concurrent lookups."""


class SocketAddress(NamedTuple):
    """A resolved socket address."""

    family: int
    sockaddr: Any
    """The address in the form that `socket.connect` takes."""


def connect(host: str, port: int, deadline_s: float) -> socket.socket:
    """Connect to the first of a host's addresses that accepts. Raises OSError, or UnicodeError for an invalid name.

    The remaining time is divided evenly among the remaining addresses.
    """
    deadline = time.monotonic() + deadline_s
    candidates = resolve(host, deadline_s)
    while True:
        family, (address, _, *rest) = candidates.pop(0)
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.settimeout(max(0.001, deadline - time.monotonic()) / (1 + len(candidates)))
            sock.connect((address, port, *rest))
            return sock
        except BaseException as error:
            sock.close()
            if not candidates or not isinstance(error, OSError):
                raise


def resolve(host: str, deadline_s: float) -> list[SocketAddress]:
    """Return a host's addresses, at least one, in the order to try them. Raises the same errors as `connect`."""
    try:
        return _getaddrinfo(host, socket.AI_NUMERICHOST)
    except socket.gaierror:
        return list(_Lookup.get_or_start(host).wait(deadline_s))


def _getaddrinfo(host: str, flags: int = 0) -> list[SocketAddress]:
    # Call the C module directly: in a node, gevent patches the `socket` version, which is unusable in a native thread.
    infos = _socket.getaddrinfo(host, None, 0, socket.SOCK_STREAM, 0, flags)
    return [SocketAddress(family, sockaddr) for family, _, _, _, sockaddr in infos]


class _Lookup:
    """One resolver query, shared by all callers that need the same name."""

    _lock: ClassVar[threading.Lock]
    _running: ClassVar[dict[str, _Lookup]]

    def __init__(self, host: str) -> None:
        self._host = host
        self._result: list[SocketAddress] | Exception = []
        self._read_fd, self._write_fd = os.pipe()
        """A pipe. Closing the write end on completion wakes all callers that poll the read end."""
        weakref.finalize(self, os.close, self._read_fd)

    @classmethod
    def reset(cls) -> None:
        """Reset the running lookups, at import and after a fork, which does not copy threads."""
        cls._lock = threading.Lock()
        cls._running = {}

    @classmethod
    def get_or_start(cls, host: str) -> _Lookup:
        """Return the running lookup for a host, or start one. Raises OSError if too many are running."""
        with cls._lock:
            lookup = cls._running.get(host)
            if lookup is None:
                if len(cls._running) >= MAX_LOOKUPS:
                    raise OSError(f"{MAX_LOOKUPS} other DNS lookups are still pending")
                lookup = cls(host)
                lookup._start()
                cls._running[host] = lookup
        return lookup

    def _start(self) -> None:
        try:
            threading.Thread(target=self._run, name=f"look-up-{self._host}", daemon=True).start()
        except RuntimeError as error:
            os.close(self._write_fd)
            raise OSError(f"{error}, and each DNS lookup needs one") from None

    def _run(self) -> None:
        try:
            self._result = _getaddrinfo(self._host)
        except Exception as error:  # noqa: BLE001  # raised again by `wait`
            self._result = error.with_traceback(None)  # the traceback would keep this frame, and the pipe, alive
        finally:
            with self._lock:
                del self._running[self._host]
            os.close(self._write_fd)

    def wait(self, deadline_s: float) -> list[SocketAddress]:
        """Wait for the result. Raises TimeoutError, or the resolver's error."""
        poll = select.poll()
        poll.register(self._read_fd, select.POLLIN)
        if not poll.poll(1000 * deadline_s):
            raise TimeoutError
        if isinstance(self._result, Exception):
            raise copy.copy(self._result)  # each waiter gets its own traceback
        return self._result


_Lookup.reset()
os.register_at_fork(after_in_child=_Lookup.reset)
