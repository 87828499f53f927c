"""Finds a node that answers, and notices one that has gone silent.

A working node may say nothing for a minute, so no short timeout tells it from a frozen one. A new connection does.
"""

import contextlib
import functools
import queue
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from p2pfs.net.client_connection import Connection

HEAD_START_S = 2.0
"""The node in use has so long to answer a new connection before others are tried too."""
MAX_HEAD_START_S = 30.0
"""It has twice as long as its last handshake took, up to this. Otherwise a slow link would pass for a lost node."""
STAGGER_S = 0.25
"""The delay between those others."""
SILENCE_S = 1.0
"""A connection that has carried nothing for so long is in doubt."""
_TRAFFIC_BYTES = slice(120, 136)
"""`tcpi_bytes_acked` and `tcpi_bytes_received` in the `tcp_info` of linux/tcp.h."""


class Closable(Protocol):
    """What an attempt to connect gives."""

    def close(self) -> None:
        """Close it."""


def first_to_answer[T: Closable](
    addresses: Sequence[str], connect: Callable[[str], T], check: Callable[[dict[str, Exception]], None],
    last_handshake_s: float = 0.0,
) -> T:
    """Connect to the addresses in order, without waiting long for any, and return the first connection.

    `check` regularly gets the errors so far, and may raise. If all fail, the error is that of the first.
    """
    results: queue.SimpleQueue[tuple[str, T | Exception]] = queue.SimpleQueue()
    failures: dict[str, Exception] = {}
    lock, is_over, started, next_at = threading.Lock(), False, 0, 0.0
    head_start_s = max(HEAD_START_S, min(MAX_HEAD_START_S, 2 * last_handshake_s))

    def attempt(address: str) -> None:
        try:
            connection = connect(address)
        except Exception as error:  # noqa: BLE001 - for the caller's thread
            results.put((address, error))
            return
        with lock:
            if is_over:
                connection.close()
            else:
                results.put((address, connection))

    try:
        while len(failures) < len(addresses):
            if started < len(addresses) and time.monotonic() >= next_at:
                if not _start(job := functools.partial(attempt, addresses[started]), "connect"):
                    job()
                started, next_at = started + 1, time.monotonic() + (STAGGER_S if started else head_start_s)
            with contextlib.suppress(queue.Empty):
                address, result = results.get(timeout=STAGGER_S)
                if not isinstance(result, Exception):
                    return result
                failures[address], next_at = result, 0.0
            check(failures)
    finally:
        with lock:
            is_over = True
        while not results.empty():
            if not isinstance(late := results.get()[1], Exception):
                late.close()
    failures[addresses[0]].add_note(f"no other node answers either; tried {', '.join(addresses[1:])}")
    raise failures[addresses[0]]


class Watchdog:
    """Breaks the connections to a lost node, which wakes the threads that wait for it."""

    def __init__(self, is_lost: Callable[[str], bool]) -> None:
        """`is_lost` examines the node at an address, and may take seconds."""
        self._is_lost = is_lost
        self._watched: dict[Connection, str] = {}
        self._lock = threading.RLock()  # the garbage collector may end a `watching` in a thread that holds it
        self._is_running = False

    @contextlib.contextmanager
    def watching(self, connection: Connection, address: str) -> Iterator[None]:
        """Watch a connection during a request."""
        with self._lock:
            self._is_running = self._is_running or _start(self._run, "watchdog")
            self._watched[connection] = address
        try:
            yield
        finally:
            with self._lock:
                del self._watched[connection]

    def _run(self) -> None:
        before: dict[Connection, bytes] = {}
        while True:
            time.sleep(SILENCE_S)
            with self._lock:
                if not (watched := self._watched.copy()):
                    self._is_running = False
                    return
                now = {it: _traffic(it) for it in watched}
                compared = [(it, address) for it, address in watched.items() if it in before]
                silent = {address for it, address in compared if not _has_unread(it)}
                silent -= {address for it, address in compared if now[it] != before[it]}
            lost = set(filter(self._is_lost, silent))
            with self._lock:
                for connection, address in self._watched.copy().items():
                    if address in lost:
                        connection.shutdown()
            before = {} if silent else now


def _start(job: Callable[[], None], name: str) -> bool:
    """Run a job in a new thread, if there is one to be had."""
    try:
        threading.Thread(target=job, name=name, daemon=True).start()
    except RuntimeError:
        return False
    return True


def _traffic(connection: Connection) -> bytes:
    with contextlib.suppress(OSError):  # its thread has closed it
        return _socket(connection).getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TRAFFIC_BYTES.stop)[_TRAFFIC_BYTES]
    return b""


def _has_unread(connection: Connection) -> bool:
    """Such a connection waits for its reader, as in `cat | less`, and not for the node."""
    poll = select.poll()
    with contextlib.suppress(ValueError):  # its thread has closed it
        poll.register(_socket(connection), select.POLLIN)
    return bool(poll.poll(0))


def _socket(connection: Connection) -> socket.socket:
    sock = connection.parts[1]
    assert sock is not None, "only a client with TLS has several nodes"
    return sock
