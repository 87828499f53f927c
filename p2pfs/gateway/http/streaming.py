"""Streams response bodies at the client's pace.

For a file, the node keeps what a slow client has not taken yet. Without TLS it writes to the client's socket itself.
With TLS this process reads from the node only what fits into that socket.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Callable, Generator, Iterator

from p2pfs import errors, green
from p2pfs.core.protocol.wire import MAX_PART
from p2pfs.gateway.http.threads import SPOOL
from p2pfs.net.socket_sink import SocketSink
from p2pfs.pacing import sending
from p2pfs.pacing.sending import Chunks, Content, PacedSender

MAX_GENERATING = 32
"""The number of pieces that are generated at once. Each may be as large as a block."""
MIN_PIECE_BYTES = 4096

Read = Callable[[int, int], Iterator[bytes]]
"""Takes an offset and a length, and yields the bytes of that range."""
NextSize = Callable[[], int]
"""Returns how long the next piece may be. It may wait."""
Pieces = Generator[bytes, None, None]

_generating = green.Semaphore(MAX_GENERATING)


def send(sock: socket.socket, data: bytes | bytearray | memoryview, has_more: bool = False) -> None:
    """Send all of `data`. Raises OSError if the client accepts nothing for `sending.STALL_S`.

    With `has_more`, the kernel may hold the data back and send it together with the next write.
    """
    flags = socket.MSG_MORE if has_more and not isinstance(sock, ssl.SSLSocket) else 0
    view = memoryview(data)
    sock.settimeout(sending.STALL_S)  # for each wait, unlike in `sendall`
    while view:
        view = view[sock.send(view, flags) :]


class ClientGone(ConnectionError):
    """The client disconnected after the node had written `sent` bytes to it."""

    def __init__(self, sent: int) -> None:
        super().__init__("the client disconnected")
        self.sent = sent


class NodeRange(Iterator[bytes]):
    """A byte range of a file, which can be iterated here or written directly to the client's socket by the node."""

    def __init__(self, pieces: Callable[[NextSize], Pieces], send_to: Callable[[socket.socket], int]) -> None:
        """`send_to` returns the bytes that it has sent, which may be fewer than all. Raises OSError, P2pfsError."""
        self.pieces = pieces
        self.send_to = send_to
        self._iterator: Pieces | None = None

    def __next__(self) -> bytes:
        self._iterator = self._iterator or self.pieces(lambda: MAX_PART)
        return next(self._iterator)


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
        while self.length:
            pieces = self._read(self._offset, self.length)
            if not isinstance(pieces, NodeRange):
                self._send_pieces(sock, pieces)
            elif isinstance(sock, ssl.SSLSocket):  # only this process has the TLS state
                with contextlib.closing(pieces.pieces(lambda: self._await_room(sock))) as fitting:
                    self._send_pieces(sock, fitting)
            else:
                self._let_node_send(sock, pieces)
        return self.sent

    def _advance(self, sent: int) -> None:
        self._offset += sent
        self.sent += sent

    def _await_room(self, sock: socket.socket) -> int:
        sink = SocketSink(sock)
        if self.length and (room := sink.room()) < min(self.length, MIN_PIECE_BYTES):
            PacedSender(sink, SPOOL).await_room()
            room = sink.room()
        return max(room, 1) if self.length else 1

    def _send_pieces(self, sock: socket.socket, pieces: Iterator[bytes]) -> None:
        length = self.length
        for piece in pieces:
            send(sock, piece)
            self._advance(len(piece))
            del piece  # the next one may wait long for the client
        if self.length:
            raise errors.ProtocolError(f"{length} bytes were requested, {length - self.length} received")

    def _let_node_send(self, sock: socket.socket, pieces: NodeRange) -> None:
        try:
            self._advance(pieces.send_to(sock))
        except ClientGone as error:
            self._advance(error.sent)
            raise
        if self.length:
            PacedSender(SocketSink(sock), SPOOL).await_room()

    def __iter__(self) -> Iterator[bytes]:
        """Yield the body, for WSGI servers and tests that do not call `send_to`."""
        yield from self._read(self._offset, self._end - self._offset)


PieceFactory = Callable[[], bytes]
"""Generates a piece of a body. It is called again if the spool could not keep the piece for a slow client."""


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
        def read(offset: int) -> Chunks:
            with _generating:
                data = make()
            if self._is_chunked and data:
                data = b"%x\r\n%b\r\n" % (len(data), data)
            content.length = len(data)
            yield memoryview(data)[offset:]

        content, sender = Content(read), PacedSender(SocketSink(sock), SPOOL)
        sender.send(content)
        return sender.sent

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._pieces:
            if isinstance(piece, RangeBody):
                yield from piece
            else:
                yield piece()
