"""Streams response bodies with backpressure. A client is disconnected when it stalls, not because it is slow.

A slow client holds neither a block in memory nor a stream from the node. In each turn it gets what fits in its socket
buffer, and the rest is requested when the socket is writable again. Memory use therefore depends on the number of
concurrent turns, not on the number of clients.
"""

from __future__ import annotations

import math
import socket
import ssl
from collections.abc import Callable, Iterator

from p2pfs import errors, green
from p2pfs.net.partial_send import is_writable, send_partial

STALL_S = 60.0
"""A client that accepts no data for this long is disconnected."""
MAX_STREAMS = 32
"""The maximum number of concurrent streams from the node."""
FIRST_WINDOW_BYTES = 16 * 1024 * 1024
MIN_WINDOW_BYTES = 1024 * 1024
MAX_WINDOW_BYTES = 128 * 1024 * 1024
"""Limits on the bytes requested from the node per turn: fewer for slow clients, which may not accept them all."""

Read = Callable[[int, int], Iterator[bytes]]
"""Takes an offset and a length, and yields the bytes of that range."""

_stream_slots = green.Semaphore(MAX_STREAMS)


def send(sock: socket.socket, data: bytes | bytearray | memoryview, has_more: bool = False) -> None:
    """Send all of `data`. Raises OSError if the client accepts nothing for STALL_S.

    With `has_more`, the kernel may hold the data back and send it together with the next write.
    """
    flags = socket.MSG_MORE if has_more and not isinstance(sock, ssl.SSLSocket) else 0
    if send_partial(sock, data, STALL_S, math.inf, flags) < len(data):
        raise TimeoutError("the client stopped reading")


def _await_writable(sock: socket.socket) -> None:
    if not is_writable(sock, STALL_S):
        raise TimeoutError("the client stopped reading")


class ClientGone(ConnectionError):
    """The client disconnected after the node had written `sent` bytes to it."""

    def __init__(self, sent: int) -> None:
        super().__init__("the client disconnected")
        self.sent = sent


class DirectRange(Iterator[bytes]):
    """A byte range of a file, which can be iterated here or written directly to the client's socket by the node."""

    def __init__(self, pieces: Iterator[bytes], send_to: Callable[[socket.socket], int]) -> None:
        """`send_to` returns the bytes that the client accepted before pausing. Raises like `send_partial`, and
        P2pfsError.
        """
        self._pieces = pieces
        self.send_to = send_to

    def __next__(self) -> bytes:
        return next(self._pieces)


class RangeBody:
    """A byte range of a file as a WSGI response body, which `gateway/http/server.py` sends by calling `send_to`."""

    sent = 0
    """The bytes that `send_to` has sent, also if it raised."""

    def __init__(self, read: Read, start: int, length: int) -> None:
        self._read = read
        self._offset = start
        self._end = start + length

    def clone(self) -> RangeBody:
        """Return a new body for the unsent bytes, for use with another client."""
        return RangeBody(self._read, self._offset, self.length)

    @property
    def length(self) -> int:
        """The number of bytes left to send."""
        return self._end - self._offset

    def send_to(self, sock: socket.socket) -> int:
        """Send the body and return its length. Raises OSError if the client is gone, and P2pfsError."""
        window = FIRST_WINDOW_BYTES
        while self._offset < self._end:
            before = self._offset
            with _stream_slots:
                is_done = self._send_window(sock, min(window, self._end - self._offset))
            window = min(4 * window, MAX_WINDOW_BYTES) if is_done else max(MIN_WINDOW_BYTES, self._offset - before)
            if self._offset < self._end:
                _await_writable(sock)
        return self.sent

    def _advance(self, sent: int) -> None:
        self._offset += sent
        self.sent += sent

    def _send_window(self, sock: socket.socket, length: int) -> bool:
        """Request `length` bytes and send them. Return False if the client was too slow to accept them all."""
        pieces, remaining = self._read(self._offset, length), length
        # only this process has the TLS state
        if isinstance(pieces, DirectRange) and not isinstance(sock, ssl.SSLSocket):
            try:
                sent = pieces.send_to(sock)
            except ClientGone as error:
                self._advance(error.sent)
                raise
            self._advance(sent)
            return sent == length
        for piece in pieces:
            sent = send_partial(sock, piece)
            self._advance(sent)
            remaining -= sent
            if sent < len(piece):
                return False
        if remaining:
            raise errors.ProtocolError(f"{length} bytes were requested, {length - remaining} received")
        return True

    def __iter__(self) -> Iterator[bytes]:
        """Yield the body, for WSGI servers and tests that do not call `send_to`."""
        yield from self._read(self._offset, self._end - self._offset)


PieceFactory = Callable[[], bytes]
"""Generates a piece of a body. It is called again when a slow client resumes, so that nothing has to be buffered."""


class CompositeBody(RangeBody):
    """A body made of generated pieces and file ranges. Without `is_chunked`, it is sent without chunk framing."""

    def __init__(self, pieces: Iterator[PieceFactory | RangeBody], is_chunked: bool) -> None:
        self._pieces = pieces
        self._is_chunked = is_chunked

    def send_to(self, sock: socket.socket) -> int:
        """Send the body and return the bytes sent. Raises OSError if the client is gone, and P2pfsError."""
        for piece in self._pieces:
            if not isinstance(piece, RangeBody):
                self.sent += self._send_generated(sock, piece)
            elif piece.length:
                if self._is_chunked:
                    send(sock, b"%x\r\n" % piece.length)
                try:
                    piece.send_to(sock)
                finally:
                    self.sent += piece.sent
                if self._is_chunked:
                    send(sock, b"\r\n")
        if self._is_chunked:
            send(sock, b"0\r\n\r\n")
        return self.sent

    def _send_generated(self, sock: socket.socket, make: PieceFactory) -> int:
        sent, length = 0, -1
        while sent != length:
            _await_writable(sock)
            with _stream_slots:
                data = make()
                if self._is_chunked and data:
                    data = b"%x\r\n%b\r\n" % (len(data), data)
                length = len(data)
                sent += send_partial(sock, memoryview(data)[sent:])
        return sent

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._pieces:
            if isinstance(piece, RangeBody):
                yield from piece
            else:
                yield piece()
