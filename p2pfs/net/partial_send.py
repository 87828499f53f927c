"""Sends as much data as a peer accepts promptly, so that a slow reader does not hold up the sender."""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Callable

MAX_STALL_S = 0.25
"""A peer that accepts nothing for this long is slow."""
MAX_SEND_S = 1.0
"""A peer is also slow if it takes longer than this for one piece, which is at most 1 MiB."""
MIN_THREAD_BYTES = 128 * 1024
"""Less is sent in the time that a thread would take to wake up."""


def send_partial(
    sock: socket.socket, data: bytes | bytearray | memoryview, pause_s: float = MAX_STALL_S,
    total_s: float = MAX_SEND_S, flags: int = 0,
) -> int:
    """Send until the peer stalls for `pause_s` or `total_s` has passed. Return the bytes sent. Raises OSError."""
    view, sent, deadline = memoryview(data), 0, time.monotonic() + total_s
    sock.settimeout(pause_s)
    while sent < len(view) and time.monotonic() < deadline:
        try:
            sent += sock.send(view[sent:], flags)
        except TimeoutError:
            break
    return sent


def send_partial_in(run: Callable[..., int], sock: socket.socket, data: memoryview) -> int:
    """Like `send_partial` for a socket without TLS, but `run(fn, *args)` does the copying in a native thread.

    The thread never waits for the peer: it writes what fits, and the calling greenlet waits for more room.
    """
    if len(data) < MIN_THREAD_BYTES:
        return send_partial(sock, data)
    sent, deadline = 0, time.monotonic() + MAX_SEND_S
    sock.settimeout(MAX_STALL_S)  # a socket with a timeout has a non-blocking descriptor
    while True:
        sent += run(_write, sock.fileno(), data[sent:])
        if sent == len(data) or time.monotonic() >= deadline or not is_writable(sock, MAX_STALL_S):
            return sent


def is_writable(sock: socket.socket, wait_s: float) -> bool:
    """Wait until a send would not block, and return False on timeout."""
    poll = select.poll()  # select.select fails for descriptors from 1024 on
    poll.register(sock, select.POLLOUT)
    return bool(poll.poll(1000 * wait_s))


def _write(fd: int, data: memoryview) -> int:
    try:
        return os.write(fd, data)
    except BlockingIOError:
        return 0
