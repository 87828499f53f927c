"""Bytes to a client, at its own pace: cut off is who takes nothing for long, not who takes long.

A slow client holds no block in memory and no stream of the node: it gets what fits into its connection, and the rest is
asked for when there is room again. So memory follows the number of turns, not that of clients.
"""

from __future__ import annotations

import math
import select
import socket
import ssl
from collections.abc import Callable, Iterator

from p2pfs import errors, green
from p2pfs.net.partial_send import offer

STALL_S = 60.0
"""A client that takes nothing for so long is gone."""
TURNS = 32
"""Streams from the node at once."""
FIRST_BYTES = 16 * 1024 * 1024
MIN_BYTES = 1024 * 1024
MAX_BYTES = 128 * 1024 * 1024
"""What is asked of the node for one turn: less for the slow, who may not take it all, more for the fast."""

Read = Callable[[int, int], Iterator[bytes]]
"""Offset and length to the bytes there, in pieces."""

_turns = green.Semaphore(TURNS)


def send(sock: socket.socket, data: bytes | bytearray | memoryview, is_begin: bool = False) -> None:
    """All of it; what only begins something may leave with what follows. Raises OSError when the client takes nothing
    for STALL_S."""
    flags = socket.MSG_MORE if is_begin and not isinstance(sock, ssl.SSLSocket) else 0
    if offer(sock, data, STALL_S, math.inf, flags) < len(data):
        raise TimeoutError("the client takes nothing")


def _await_room(sock: socket.socket) -> None:
    poll = select.poll()  # select.select fails for descriptors from 1024 on
    poll.register(sock, select.POLLOUT)
    if not poll.poll(1000 * STALL_S):
        raise TimeoutError("the client takes nothing")


class Stretch(Iterator[bytes]):
    """Bytes of a file. They come here piece by piece, or whoever has them sends them to the client himself."""

    def __init__(self, pieces: Iterator[bytes], pour: Callable[[socket.socket], int]) -> None:
        """`pour` returns how many the client took before he paused. Raises as `offer`, and P2pfsError."""
        self._pieces = pieces
        self.pour = pour

    def __next__(self) -> bytes:
        return next(self._pieces)


class Content:
    """Some bytes of a file, as a WSGI answer that `gateway/http/server.py` sends with `pour`."""

    def __init__(self, read: Read, start: int, length: int) -> None:
        self._read = read
        self._at = start
        self._end = start + length

    def again(self) -> Content:
        """The same for another client: what is still to come."""
        return Content(self._read, self._at, self.length)

    @property
    def length(self) -> int:
        """Bytes that are still to come."""
        return self._end - self._at

    def pour(self, sock: socket.socket) -> int:
        """Send everything; its length. Raises OSError for a client that is gone, and P2pfsError."""
        begin, ask = self._at, FIRST_BYTES
        while self._at < self._end:
            _await_room(sock)
            before = self._at
            with _turns:
                is_done = self._turn(sock, min(ask, self._end - self._at))
            ask = min(4 * ask, MAX_BYTES) if is_done else max(MIN_BYTES, self._at - before)
        return self._end - begin

    def _turn(self, sock: socket.socket, length: int) -> bool:
        """Ask for a stretch and send it; False when the client was too slow for all of it."""
        pieces, left = self._read(self._at, length), length
        if isinstance(pieces, Stretch) and not isinstance(sock, ssl.SSLSocket):  # TLS is known to this process alone
            sent = pieces.pour(sock)
            self._at += sent
            return sent == length
        for piece in pieces:
            sent = offer(sock, piece)
            self._at += sent
            left -= sent
            if sent < len(piece):
                return False
        if left:
            raise errors.ProtocolError(f"{length} bytes were asked for, {length - left} came")
        return True

    def __iter__(self) -> Iterator[bytes]:
        """For servers that know nothing of `pour`, tests among them."""
        yield from self._read(self._at, self._end - self._at)


Made = Callable[[], bytes]
"""A piece that can be made again: of what a slow client has not taken yet, nothing is kept."""


class Pieces(Content):
    """Pieces one after the other: made ones, and stretches of files. Without `is_chunked` their sum was announced."""

    def __init__(self, pieces: Iterator[Made | Content], is_chunked: bool) -> None:
        self._pieces = pieces
        self._is_chunked = is_chunked

    def pour(self, sock: socket.socket) -> int:
        """Send everything; its length. Raises OSError for a client that is gone, and P2pfsError."""
        sent = 0
        for piece in self._pieces:
            if not isinstance(piece, Content):
                sent += self._pour_made(sock, piece)
            elif piece.length:
                if self._is_chunked:
                    send(sock, b"%x\r\n" % piece.length)
                sent += piece.pour(sock)
                if self._is_chunked:
                    send(sock, b"\r\n")
        if self._is_chunked:
            send(sock, b"0\r\n\r\n")
        return sent

    def _pour_made(self, sock: socket.socket, make: Made) -> int:
        sent, length = 0, -1
        while sent != length:
            _await_room(sock)
            with _turns:
                data = make()
                if self._is_chunked and data:
                    data = b"%x\r\n%b\r\n" % (len(data), data)
                length = len(data)
                sent += offer(sock, memoryview(data)[sent:])
        return sent

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._pieces:
            if isinstance(piece, Content):
                yield from piece
            else:
                yield piece()
