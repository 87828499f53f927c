"""Streams response bodies with backpressure. A client is disconnected when it stalls, not because it is slow.

A slow client holds neither a block in memory nor a stream from the node. In each turn it gets what fits in its socket
buffer, and the rest is requested when the socket is writable again. Memory use therefore depends on the number of
concurrent turns, not on the number of clients.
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
"""A client that accepts no data for this long is disconnected."""
TURNS = 32
"""The maximum number of concurrent streams from the node."""
FIRST_BYTES = 16 * 1024 * 1024
MIN_BYTES = 1024 * 1024
MAX_BYTES = 128 * 1024 * 1024
"""Limits on the bytes requested from the node per turn: fewer for slow clients, which may not accept them all."""

Read = Callable[[int, int], Iterator[bytes]]
"""Takes an offset and a length, and yields the bytes of that range."""

_turns = green.Semaphore(TURNS)


def send(sock: socket.socket, data: bytes | bytearray | memoryview, is_begin: bool = False) -> None:
    """Send all of `data`. Raises OSError if the client accepts nothing for STALL_S.

    With `is_begin`, the kernel may hold the data back and send it together with the next write.
    """
    flags = socket.MSG_MORE if is_begin and not isinstance(sock, ssl.SSLSocket) else 0
    if offer(sock, data, STALL_S, math.inf, flags) < len(data):
        raise TimeoutError("the client stopped reading")


def _await_space(sock: socket.socket) -> None:
    poll = select.poll()  # select.select fails for descriptors from 1024 on
    poll.register(sock, select.POLLOUT)
    if not poll.poll(1000 * STALL_S):
        raise TimeoutError("the client stopped reading")


class Stretch(Iterator[bytes]):
    """A byte range of a file, which can be iterated here or written directly to the client's socket by the node."""

    def __init__(self, pieces: Iterator[bytes], pour: Callable[[socket.socket], int]) -> None:
        """`pour` returns the bytes that the client accepted before pausing. Raises like `offer`, and P2pfsError."""
        self._pieces = pieces
        self.pour = pour

    def __next__(self) -> bytes:
        return next(self._pieces)


class Content:
    """A byte range of a file as a WSGI response body, which `gateway/http/server.py` sends by calling `pour`."""

    def __init__(self, read: Read, start: int, length: int) -> None:
        self._read = read
        self._at = start
        self._end = start + length

    def again(self) -> Content:
        """Return a new body for the unsent bytes, for use with another client."""
        return Content(self._read, self._at, self.length)

    @property
    def length(self) -> int:
        """The number of bytes left to send."""
        return self._end - self._at

    def pour(self, sock: socket.socket) -> int:
        """Send the body and return its length. Raises OSError if the client is gone, and P2pfsError."""
        begin, ask = self._at, FIRST_BYTES
        while self._at < self._end:
            _await_space(sock)
            before = self._at
            with _turns:
                is_done = self._turn(sock, min(ask, self._end - self._at))
            ask = min(4 * ask, MAX_BYTES) if is_done else max(MIN_BYTES, self._at - before)
        return self._end - begin

    def _turn(self, sock: socket.socket, length: int) -> bool:
        """Request `length` bytes and send them. Return False if the client was too slow to accept them all."""
        pieces, left = self._read(self._at, length), length
        if isinstance(pieces, Stretch) and not isinstance(sock, ssl.SSLSocket):  # only this process has the TLS state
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
            raise errors.ProtocolError(f"{length} bytes were requested, {length - left} received")
        return True

    def __iter__(self) -> Iterator[bytes]:
        """Yield the body, for WSGI servers and tests that do not call `pour`."""
        yield from self._read(self._at, self._end - self._at)


Made = Callable[[], bytes]
"""Generates a piece of a body. It is called again when a slow client resumes, so that nothing has to be buffered."""


class Pieces(Content):
    """A body made of generated pieces and file ranges. Without `is_chunked`, it is sent without chunk framing."""

    def __init__(self, pieces: Iterator[Made | Content], is_chunked: bool) -> None:
        self._pieces = pieces
        self._is_chunked = is_chunked

    def pour(self, sock: socket.socket) -> int:
        """Send the body and return the bytes sent. Raises OSError if the client is gone, and P2pfsError."""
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
            _await_space(sock)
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
