"""Sends as much data as a peer accepts promptly, so that a slow reader does not hold up the sender."""

from __future__ import annotations

import socket
import time

MAX_STALL_S = 0.25
"""A peer that accepts nothing for this long is slow."""
MAX_SEND_S = 1.0
"""A peer is also slow if it takes longer than this for one piece, which is at most 1 MiB."""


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
