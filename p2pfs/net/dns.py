"""TCP connections to host names, which the system's resolver looks up. It blocks for as long as it likes.

So each name has a native thread of its own while it is looked up, and nobody waits for another one's name; who waits
does so by `poll`, as plain threads and greenlets can, and no longer than he wants to. `socket.getaddrinfo` promises
neither: gevent gives it ten threads for all, also for what is an address already.
"""

from __future__ import annotations

import _socket
import copy
import os
import select
import socket
import threading
import time
import weakref
from typing import Any, ClassVar, NamedTuple

MOST = 256
"""Names that are looked up at once."""


class Address(NamedTuple):
    """Where to connect to."""

    family: int
    where: Any
    """As `socket.connect` takes it."""


def connect(host: str, port: int, deadline_s: float) -> socket.socket:
    """A connection to the first of its addresses that takes one. Raises OSError, UnicodeError (DNS has no such names).

    Of the time that is left each address gets its share.
    """
    end = time.monotonic() + deadline_s
    found = resolve(host, deadline_s)
    while True:
        family, (address, _, *rest) = found.pop(0)
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.settimeout(max(0.001, end - time.monotonic()) / (1 + len(found)))
            sock.connect((address, port, *rest))
            return sock
        except BaseException as error:
            sock.close()
            if not found or not isinstance(error, OSError):
                raise


def resolve(host: str, deadline_s: float) -> list[Address]:
    """The addresses of a host, one at least, in the order in which to try them. Raises as `connect`."""
    try:
        return _ask(host, socket.AI_NUMERICHOST)
    except socket.gaierror:
        return list(_LookUp.of(host).wait(deadline_s))


def _ask(host: str, flags: int = 0) -> list[Address]:
    # That of the C module: the other one is gevent's in a node, and useless in a native thread.
    found = _socket.getaddrinfo(host, None, 0, socket.SOCK_STREAM, 0, flags)
    return [Address(family, where) for family, _, _, _, where in found]


class _LookUp:
    """One question to the resolver, for all who want to know."""

    _guard: ClassVar[threading.Lock]
    _running: ClassVar[dict[str, _LookUp]]

    def __init__(self, host: str) -> None:
        self._host = host
        self._answer: list[Address] | Exception = []
        self._over, self._end = os.pipe()
        """The second is closed when the answer is there: that wakes everybody who polls the first."""
        weakref.finalize(self, os.close, self._over)

    @classmethod
    def begin(cls) -> None:
        """Know of none: at the start, and after a fork, which takes no threads along."""
        cls._guard = threading.Lock()
        cls._running = {}

    @classmethod
    def of(cls, host: str) -> _LookUp:
        """The one that is on its way, or a new one. Raises OSError when there are too many."""
        with cls._guard:
            found = cls._running.get(host)
            if found is None:
                if len(cls._running) >= MOST:
                    raise OSError(f"{MOST} other names are being looked up, without an answer")
                found = cls(host)
                found._start()
                cls._running[host] = found
        return found

    def _start(self) -> None:
        try:
            threading.Thread(target=self._run, name=f"look-up-{self._host}", daemon=True).start()
        except RuntimeError as error:
            os.close(self._end)
            raise OSError(f"{error}, and each name that is looked up needs one") from None

    def _run(self) -> None:
        try:
            self._answer = _ask(self._host)
        except Exception as error:  # noqa: BLE001  # raised again by `wait`
            self._answer = error.with_traceback(None)  # it would keep this frame, and so the descriptor
        finally:
            with self._guard:
                del self._running[self._host]
            os.close(self._end)

    def wait(self, deadline_s: float) -> list[Address]:
        """Its answer. Raises TimeoutError, and what the resolver raised."""
        poll = select.poll()
        poll.register(self._over, select.POLLIN)
        if not poll.poll(1000 * deadline_s):
            raise TimeoutError
        if isinstance(self._answer, Exception):
            raise copy.copy(self._answer)  # each who waits has a traceback of his own
        return self._answer


_LookUp.begin()
os.register_at_fork(after_in_child=_LookUp.begin)
