"""The client side of a connection: it sends requests and reads their responses in order."""

import contextlib
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any
lazy import ssl

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.net import dns
from p2pfs.net.framed_socket import Stream
from p2pfs.net.timeouts import PollPeer, TimeLimits, no_poll
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import AnyVerb, Streaming, Verb
lazy from p2pfs.net import tls
lazy from p2pfs.net.bulk_tls import BodyThreads
lazy from p2pfs.net.tls import PeerFilter

Buffer = bytes | memoryview


class Connection:
    """Carries one request at a time. After a fatal error it `is_broken`: it is out of sync and can only be closed."""

    def __init__(self, stream: Stream, tls_sock: ssl.SSLSocket | None = None) -> None:
        self._stream = stream
        self._tls_sock = tls_sock
        self.is_broken = False
        self.is_streaming = False
        """A streaming response has not been read to its end, so the next read would return the rest of it."""
        self.on_root: Callable[[CID], None] | None = None
        """Takes the roots that a node names to a limited client."""

    @property
    def parts(self) -> tuple[Stream, ssl.SSLSocket | None]:
        """The underlying stream and TLS socket, for a caller that takes over the connection in either role."""
        return self._stream, self._tls_sock

    def fileno(self) -> int:
        """Return the socket's descriptor, for `poll`."""
        return self._stream.fileno()

    def can_read(self) -> bool:
        """Return whether unread data is waiting or the peer has closed the connection."""
        return self._stream.can_read()

    def peer_id(self) -> str | None:
        """Return the node id from the peer's certificate, or None without TLS. Raises IdentityRefused."""
        return tls.identify_peer(self._tls_sock).id if self._tls_sock is not None else None

    def call[Request, Response](
        self, verb: Verb[Request, Response], request: Request, first_byte_s: float | None = None,
        ack_s: float | None = None,
    ) -> Response:
        """Like `request`, with the verb's messages instead of bytes."""
        words, body = wire.encode_request(verb, request)
        response = self.request(verb.name, *words, body=body, first_byte_s=first_byte_s, ack_s=ack_s)
        return wire.decode_body(verb.response, response)

    def call_streaming[Request, Part, Response](
        self, verb: Streaming[Request, Part, Response], request: Request, on_part: Callable[[Part], None]
    ) -> Response:
        """Like `call`, and pass each part to `on_part` as it arrives."""
        words, body = wire.encode_request(verb, request)
        response = self.stream(verb.name, *words, body=body)
        for part in response:
            on_part(wire.decode_body(verb.part, part))
        return wire.decode_body(verb.response, response.result)

    def request(
        self, name: str, *args: Any, body: Buffer | None = None, first_byte_s: float | None = None,
        ack_s: float | None = None,
    ) -> bytes:
        """Send a request and return its non-streaming response. An error response is raised.

        `first_byte_s` is the timeout for the start of the response. None uses the verb's default from
        docs/internals/PROTOCOL.md. After `ack_s`, the wait continues only if the peer's TCP stack has acknowledged the
        request.
        """
        with _BreakOnError(self):
            self._send(wire.VERBS[name], args, body, ())
            if ack_s is not None:
                self._stream.await_ack(ack_s)
            return self._stream.read_body(self._final_reply(name, first_byte_s).length)

    def request_joined(
        self, name: str, *args: Any, pieces: Sequence[Buffer], first_byte_s: float | None = None, head: bytes = b""
    ) -> bytes:
        """Like `request`, with a body that is a short `head` and several buffers, which are sent without a copy."""
        with _BreakOnError(self):
            line = wire.format_line(wire.VERBS[name], *args, length=len(head) + sum(map(len, pieces)))
            self._stream.send(line + head, *pieces, is_alone=True)
            return self._stream.read_body(self._final_reply(name, first_byte_s).length)

    def request_scattered(
        self, name: str, *args: Any, header_bytes: int, views_for: Callable[[bytes, int], Sequence[memoryview]],
        first_byte_s: float | None = None, body: bytes | None = None,
    ) -> Sequence[memoryview]:
        """Send a request whose response is a header and then pieces, and return the views that these have filled.

        `views_for` takes the header and the pieces' total length, and returns views of that length or raises.
        """
        with _BreakOnError(self):
            self._send(wire.VERBS[name], args, body, ())
            length = self._final_reply(name, first_byte_s, max_body=header_bytes + wire.MAX_RUN).length
            views = views_for(self._stream.read_body(min(length, header_bytes)), length - header_bytes)
            self._stream.read_all(views, is_alone=True)
            return views

    def stream(self, name: str, *args: Any, body: Buffer | None = None, fds: tuple[int, ...] = ()) -> ResponseStream:
        """Send a request immediately, and return an iterator over its streaming response."""
        with _BreakOnError(self):
            self._send(wire.VERBS[name], args, body, fds)
        self.is_streaming = True
        return ResponseStream(self, self._stream, wire.VERBS[name])

    def send_record(
        self, name: str, *args: Any, body: Buffer | None = None, fds: tuple[int, ...] = (),
        poll_peer: PollPeer = no_poll
    ) -> None:
        """Send one record of a streaming request. `poll_peer` is passed to `Stream.send`.

        If this fails, the peer may have sent an error before closing: see `ResponseStream.read_final_error`.
        """
        with _BreakOnError(self):
            self._send(wire.RECORDS[name], args, body, fds, poll_peer)

    def send_records(self, lines: bytes, poll_peer: PollPeer = no_poll) -> None:
        """Send complete records from `wire.format_record`. See `send_record`."""
        with _BreakOnError(self):
            self._stream.send(lines, poll_peer=poll_peer)

    def _send(
        self, verb: AnyVerb, args: tuple[Any, ...], body: Buffer | None, fds: tuple[int, ...],
        poll_peer: PollPeer = no_poll,
    ) -> None:
        line = wire.format_line(verb, *args, length=len(body or b""))
        if fds:
            self._stream.send_with_descriptors(line, fds, poll_peer)
            line = b""
        if line or body:
            bodies = () if body is None else (body,)
            self._stream.send(line, *bodies, poll_peer=poll_peer, is_alone=not self.is_streaming)

    def _final_reply(self, name: str, first_byte_s: float | None, max_body: int = wire.MAX_BLOCK) -> wire.Reply:
        wait_s = _response_timeout_s(name, self._stream.limits) if first_byte_s is None else first_byte_s
        reply = _read_reply(self._stream, self.on_root, wait_s, max_body)
        if not reply.is_last:
            raise errors.ProtocolError(f"{self._stream.peer_name} unexpectedly answered {name} in parts")
        return reply

    def close(self) -> None:
        """Close the connection for good."""
        self.is_broken = True
        self._stream.close()

    def reset_on_close(self) -> None:
        """Have TCP reset it however it ends, so that a node that wakes up later sees that nobody awaits an answer."""
        if self._tls_sock is not None:
            self._tls_sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def shutdown(self) -> None:
        """Shut the connection down, waking any other thread that is blocked on it."""
        self._stream.shutdown()

    def drop(self) -> None:
        """Close only this process's descriptor, leaving the connection open for another process that shares it."""
        self.is_broken = True
        self._stream.drop()


class ResponseStream(Iterator[bytes]):
    """Iterates over the parts of a streaming response. Afterwards `result` holds the body of the final line."""

    def __init__(self, connection: Connection, stream: Stream, verb: AnyVerb) -> None:
        self._connection = connection
        self._stream = stream
        self._verb = verb
        self._has_started = False
        self._error: BaseException | None = None
        self._is_done = False
        self._unread = 0
        self.result = b""

    def __next__(self) -> bytes:
        if (length := self.await_part()) is None:
            raise StopIteration
        self.read_into(part := memoryview(bytearray(length)))
        return bytes(part)

    def await_part(self) -> int | None:
        """Return how much is unread of the current part, or else of the next one. Return None at the end."""
        if self._error is not None:
            raise self._error
        if not self._unread and not self._is_done:
            self._guarded(self._read_line)
        return None if self._is_done else self._unread

    def read_into(self, view: memoryview) -> None:
        """Fill a view that is at most as long as `await_part` has said."""
        self._unread -= len(view)
        self._guarded(self._stream.read_into, view)

    def _read_line(self) -> None:
        limits = self._stream.limits
        wait_s = limits.part_s if self._has_started else _response_timeout_s(self._verb.name, limits)
        reply = _read_reply(self._stream, self._connection.on_root, wait_s)
        self._has_started = True
        if reply.is_last:
            self.result = self._stream.read_body(reply.length)
            self._is_done, self._connection.is_streaming = True, False
        else:
            self._unread = reply.length

    def _guarded(self, read: Callable[..., None], *args: Any) -> None:
        try:
            read(*args)
        except BaseException as error:
            self._error = error.without_traceback() if isinstance(error, errors.P2pfsError) else error
            self._connection.is_streaming = False
            _mark_if_fatal(self._connection, error)
            # Any error during a streaming request leaves the connection out of sync.
            self._connection.is_broken |= self._verb.streams_in
            raise

    def read_final_error(self) -> errors.P2pfsError | None:
        """After a failed `send_record`, return the error that the peer sent before closing, if any.

        The connection stays broken. Parts that precede the error are discarded.
        """
        with contextlib.suppress(errors.P2pfsError):
            while line := self._stream.read_line(self._stream.limits.linger_s):
                try:
                    reply = wire.parse_reply(line)
                except errors.P2pfsError as error:
                    return error
                self._stream.skip(reply.length)
        return None


class _BreakOnError:
    """Marks the connection as broken on any exception other than a non-fatal error response."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __enter__(self) -> None:
        if self._connection.is_broken:
            raise errors.Unreachable(f"the connection to {self._connection._stream.peer_name} is closed")

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        if error is not None:
            _mark_if_fatal(self._connection, error)


def _mark_if_fatal(connection: Connection, error: BaseException) -> None:
    # A non-fatal error leaves the connection in sync.
    if not isinstance(error, errors.P2pfsError) or error.is_fatal:
        connection.is_broken = True


def _response_timeout_s(name: str, limits: TimeLimits) -> float:
    return limits.control_answer_s if wire.VERBS[name].is_control else limits.bulk_answer_s


def _read_reply(
    stream: Stream, on_root: Callable[[CID], None] | None, first_byte_s: float, max_body: int = wire.MAX_BLOCK
) -> wire.Reply:
    while (line := stream.read_line(first_byte_s, is_response=True)).startswith(wire.ROOT) and on_root:
        on_root(wire.parse_root(line))
    if not line:
        raise errors.Unreachable(f"{stream.peer_name} closed the connection instead of answering")
    return wire.parse_reply(line, max_body)


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port`. Raises UsageError."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not colon or not host or not port.isdigit() or not port.isascii() or int(port) > 65535:
        raise errors.UsageError(f"{address!r} is not an address; use HOST:PORT, or [V6]:PORT")
    return host, int(port)


def connect(
    address: str, context: ssl.SSLContext | None, deadline_s: float, expect_id: str | None,
    limits: TimeLimits | None = None, name: str | None = None, peer_filter: PeerFilter | None = None,
    handshake_s: float | None = None, threads: BodyThreads | None = None,
) -> Connection:
    """Connect to HOST:PORT over TLS or, without a `context`, to the Unix socket at that path.

    With `expect_id`, the peer must be that node. `peer_filter` can reject any peer. `name` is the TLS server name
    (SNI). `handshake_s` is a separate timeout for the TLS handshake, which may take longer than connecting. The caller
    must send HELLO itself.

    Raises UsageError, Unreachable (TurnedAway if a retry may succeed), DeadlinePassed, IdentityRefused, and NotFound if
    the server does not know `name`.
    """
    if context is None:
        return Connection(Stream(_connect_unix(address, deadline_s), address, limits, threads=threads))
    tls_sock = tls.connect(_connect_tcp(address, deadline_s), context, address, handshake_s or deadline_s, name)
    try:
        _verify_peer(tls_sock, address, expect_id, peer_filter)
    except errors.IdentityRefused:
        tls_sock.close()
        raise
    return Connection(Stream(tls_sock, address, limits, threads=threads), tls_sock)


def _verify_peer(tls_sock: ssl.SSLSocket, address: str, expect_id: str | None, peer_filter: PeerFilter | None) -> None:
    """Raise IdentityRefused if the peer is not the expected node or `peer_filter` rejects it."""
    if expect_id is None and peer_filter is None:
        return
    peer = tls.identify_peer(tls_sock)
    if expect_id is not None and peer.id != expect_id:
        raise errors.IdentityRefused(f"{address} is not the node {expect_id} but {peer.id}")
    if peer_filter is not None and (reason := peer_filter(peer)) is not None:
        raise errors.IdentityRefused(f"{address}: {reason}")


def _connect_tcp(address: str, deadline_s: float) -> socket.socket:
    try:
        return dns.connect(*split_address(address), deadline_s)
    except TimeoutError:
        raise errors.Unreachable(f"{address} does not answer within {deadline_s:g} s") from None
    except (OSError, UnicodeError) as error:  # UnicodeError means an invalid host name
        raise errors.Unreachable(f"{address} cannot be reached: {getattr(error, 'strerror', None) or error}") from error


def _connect_unix(path: str, deadline_s: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, wire.MAX_PART)  # or both ends wake five times per part
        sock.settimeout(deadline_s)
        sock.connect(path)
    except (BlockingIOError, TimeoutError):  # BlockingIOError comes at once, despite the timeout (unix(7))
        sock.close()
        raise errors.TurnedAway(f"{path}: too many pending connections") from None
    except OSError as error:
        sock.close()
        raise errors.Unreachable(f"{path}: {error.strerror or error}") from error
    return sock
