"""Bytes for somebody who may be slow: he gets what he takes at once, and is left alone with it."""

from __future__ import annotations

import socket
import time

SLOW_S = 0.25
"""Who takes nothing for so long is slow."""
PIECE_S = 1.0
"""And so is who needs longer for a piece, a MiB at most."""


def offer(
    sock: socket.socket, data: bytes | bytearray | memoryview, pause_s: float = SLOW_S, total_s: float = PIECE_S,
    flags: int = 0,
) -> int:
    """As much as the other end takes without a longer pause, and in that time; how much that was. Raises OSError."""
    view, sent, end = memoryview(data), 0, time.monotonic() + total_s
    sock.settimeout(pause_s)
    while sent < len(view) and time.monotonic() < end:
        try:
            sent += sock.send(view[sent:], flags)
        except TimeoutError:
            break
    return sent
