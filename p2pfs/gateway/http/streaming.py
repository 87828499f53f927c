"""Streams response bodies at the client's pace.

For a file, the node keeps what a slow client has not taken yet. Without TLS it writes to the client's socket itself.
With TLS this process reads from the node only what fits into that socket.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence

from p2pfs import errors, green
from p2pfs.gateway.http.threads_and_buffers import SPOOL, compute, scratch
from p2pfs.net.bulk_tls import python_transport
from p2pfs.net.client_connection import ResponseStream
from p2pfs.net.framed_socket import RECORD_BYTES
from p2pfs.net.pacing import sending
from p2pfs.net.pacing.sending import Chunks, Content, PacedSender
from p2pfs.net.socket_sink import SocketSink

MAX_GENERATING = 32
"""The number of pieces that are generated at once. Each may be as large as a block."""

Read = Callable[[int, int], Iterator[bytes]]
"""Takes an offset and a length, and yields the bytes of that range."""
Request = Callable[[], contextlib.AbstractContextManager[ResponseStream]]
"""Asks the node for a range, which it sends in parts."""
SendTo = Callable[[socket.socket, bytes], int]
"""Sends a head, which may be empty, and a range. Returns the bytes sent of both, which may be fewer than all.

Raises OSError, P2pfsError.
"""

_generating = green.Semaphore(MAX_GENERATING)


def send(sock: socket.socket, data: bytes | bytearray | memoryview, has_more: bool = False) -> None:
    """Send all of `data`. Raises OSError if the client accepts nothing for `sending.STALL_S`.

    With `has_more`, the kernel may hold the data back and send it together with the next write.
    """
    is_tls, view = isinstance(sock, ssl.SSLSocket), memoryview(data)
    if is_tls and len(view) > RECORD_BYTES:
        view = view[compute(len(view), _send_records, sock, view) :]
    sock.settimeout(sending.STALL_S)  # for each wait, unlike in `sendall`
    while view:
        view = view[sock.send(view, socket.MSG_MORE if has_more and not is_tls else 0) :]


def _send_records(sock: socket.socket, view: memoryview) -> int:
    """Encrypt and send what takes no waiting. Any thread may call this."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # or each record is a packet, and wakes the client
    try:
        return python_transport(sock).send([view], 0.0)
    finally:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)


def send_each(sends: Sequence[tuple[socket.socket, memoryview]]) -> list[bytes | OSError]:
    """Encrypt and send for several clients in one job. No other greenlet may use their sockets meanwhile.

    Each view should fit into its socket. One that did not after all is returned, since TLS has to be given it again.
    """
    def send_all() -> list[bytes | OSError]:
        outcomes: list[bytes | OSError] = []
        for sock, view in sends:
            try:
                outcomes.append(bytes(view[_send_records(sock, view) :]))
            except OSError as error:
                outcomes.append(error.with_traceback(None))  # it would form a reference cycle with this frame
        return outcomes

    return compute(sum(len(view) for _, view in sends), send_all)


class ClientGone(ConnectionError):
    """The client disconnected after the node had written `sent` bytes to it."""

    def __init__(self, sent: int) -> None:
        super().__init__("the client disconnected")
        self.sent = sent


class NotSent(errors.Unready):
    """The node could not read the start of a range, and has written nothing to the client."""


class NodeRange(Iterator[bytes]):
    """A byte range of a file, which can be iterated here or written directly to the client's socket by the node."""

    def __init__(self, request: Request, send_to: SendTo, send_in_batch: SendTo | None = None) -> None:
        """`send_in_batch` is tried first, also with TLS, and may send nothing."""
        self.request = request
        self.send_to = send_to
        self.send_in_batch = send_in_batch
        self._iterator = _parts(request)

    def __next__(self) -> bytes:
        return next(self._iterator)


def _parts(request: Request) -> Iterator[bytes]:
    with request() as response:
        yield from response


def _fitting_pieces(request: Request, sink: SocketSink) -> Chunks:
    """Yield the range in pieces that the sink takes without waiting."""
    with request() as response:
        while (unread := response.await_part()) is not None:
            if (room := sink.room()) < unread:
                PacedSender(sink, SPOOL).await_room()
                room = max(1, sink.room())
            with scratch(min(unread, room)) as piece, piece:  # released, so that the next wait holds no memory
                response.read_into(piece)
                yield piece


class RangeBody:
    """A byte range of a file as a WSGI response body, which `gateway/http/server.py` sends by calling `send_to`."""

    sent = 0
    """The bytes that `send_to` has sent, also if it raised."""
    head = b""
    """The response's headers, for as long as certainly none of them were sent. They wait for the first content."""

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
            elif pieces.send_in_batch and self._delegate(sock, pieces.send_in_batch, is_optional=True):
                continue
            elif isinstance(sock, ssl.SSLSocket):  # only this process has the TLS state
                with contextlib.closing(_fitting_pieces(pieces.request, SocketSink(sock))) as fitting:
                    self._send_pieces(sock, fitting)
            else:
                self._delegate(sock, pieces.send_to)
        self._send_head(sock, has_more=False)
        return self.sent

    def _send_head(self, sock: socket.socket, has_more: bool = True) -> None:
        head, self.head = self.head, b""
        if head:
            send(sock, head, has_more)

    def _advance(self, sent: int) -> None:
        self._offset += sent
        self.sent += sent

    def _send_pieces(self, sock: socket.socket, pieces: Iterator[bytes | memoryview]) -> None:
        length = self.length
        for piece in pieces:
            self._send_head(sock)
            send(sock, piece)
            self._advance(len(piece))
            del piece  # the next one may wait long for the client
        if self.length:
            raise errors.ProtocolError(f"{length} bytes were requested, {length - self.length} received")

    def _delegate(self, sock: socket.socket, send_to: SendTo, is_optional: bool = False) -> bool:
        """Let `send_to` send what it can. Return False if it `is_optional`, and has sent nothing."""
        head, self.head = self.head, b""
        try:
            sent = send_to(sock, head)
        except ClientGone as error:
            self._advance(max(0, error.sent - len(head)))
            raise
        except (NotSent, errors.Busy):  # after any other error, the node may have sent a part
            self.head = head
            raise
        if not sent and is_optional:
            self.head = head
            return False
        if sent < len(head):
            send(sock, head[sent:], has_more=True)
        self._advance(max(0, sent - len(head)))
        if self.length:
            PacedSender(SocketSink(sock), SPOOL).await_room()
        return True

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
                self._send_head(sock)
                if self._is_chunked:
                    send(sock, b"%x\r\n" % piece.length)
                try:
                    piece.send_to(sock)
                finally:
                    self.sent += piece.sent
                if self._is_chunked:
                    send(sock, b"\r\n")
        self._send_head(sock, has_more=self._is_chunked)
        if self._is_chunked:
            send(sock, b"0\r\n\r\n")
        return self.sent

    def _send_generated(self, sock: socket.socket, make: PieceFactory) -> int:
        def read(offset: int) -> Chunks:
            with _generating:
                data = make()
            if self._is_chunked and data:
                data = b"%x\r\n%b\r\n" % (len(data), data)
            self._send_head(sock, has_more=bool(data))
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
