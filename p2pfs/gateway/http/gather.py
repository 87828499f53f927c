"""Reads a body that is needed as a whole. What a slow client has sent so far waits in the spool."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from wsgiref.types import WSGIEnvironment

from p2pfs.gateway.http import memory_turns
from p2pfs.gateway.http.threads import SPOOL
from p2pfs.net.pacing.spool import Backlog

SMALL_BYTES = 16 * 1024
"""A body up to this size is not worth a backlog."""


def gather(read: Callable[[int], bytes], size: int, on_arrival: Callable[[], object] = bool) -> bytes:
    """Call `read` until it returns nothing, or `size` bytes have arrived. Raises its errors, and Busy.

    `on_arrival` may wait for memory. It is called before a body that is not small leaves the spool.
    """
    start = b""
    while len(start) < min(size, SMALL_BYTES):
        if not (piece := read(size - len(start))):
            return start
        start += piece
        del piece
    with contextlib.closing(Backlog(SPOOL)) as backlog:
        backlog.append(start)
        del start
        while len(backlog) < size and (piece := read(size - len(backlog))):
            backlog.append(piece)
            del piece
        on_arrival()
        return backlog.take(size)


def gather_document(environ: WSGIEnvironment, read: Callable[[int], bytes], size: int) -> bytes:
    """Like `gather`, for a request's body that will be parsed. It stays in the spool until it is the request's turn."""
    def take_turn() -> None:
        memory_turns.take_for_document(environ, environ["wsgi.input"].received)

    document = gather(read, size, take_turn)
    take_turn()
    return document
