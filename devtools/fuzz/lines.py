"""Fuzz targets for the wire protocol: single lines, and whole connections from the server's and the client's side."""

import contextlib
import socket
from typing import NamedTuple

from devtools.harness.all_verbs import VERBS
from p2pfs import errors
from p2pfs.net.client_connection import Connection
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Server, Session
from p2pfs.net.timeouts import TimeLimits
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import rights, wire
from p2pfs.protocol.block_verbs import GETBLOCKS, LENGTH, parse_lengths
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import Line

PEERS = (
    PeerIdentity("a" * 32, "member", "fuzz", rights.MEMBER_RIGHTS),
    PeerIdentity("b" * 32, "client", "fuzz", rights.ROLES["admin"]),
    PeerIdentity(None, "local", "fuzz", rights.ROLES["admin"] | Right.LOCAL),
    PeerIdentity("c" * 32, "guest", "fuzz", rights.GUEST_RIGHTS),
    PeerIdentity("d" * 32, "client", "fuzz", rights.ROLES["read"]),
)
_MAX_SENT, _MAX_LINES = 32 * 1024, 100
"""The input and its responses fit in the socket buffers, so no concurrent reader is needed."""
_BUFFER_BYTES = 1 << 20
"""A socket blocks when a quarter of its buffer is used, and the shortest response takes up 768 bytes."""
_LIMITS = TimeLimits()._replace(linger_s=0.0)


def check_line(line: Line) -> None:
    """Check that the line round-trips."""
    try:
        text = wire.format_line(line.verb, *line.args, length=line.length)
    except errors.UsageError:
        return  # too long once it is percent-encoded again
    parse = wire.parse_record if line.verb is wire.RECORDS.get(line.verb.name) else wire.parse_request
    assert parse(text) == line
    assert len(text) <= wire.MAX_LINE and text.count(b"\n") == 1


def parse_reply(line: bytes) -> wire.Reply | errors.P2pfsError:
    """A reply, or the error that an ERR line stands for."""
    try:
        return wire.parse_reply(line)
    except errors.P2pfsError as error:
        if isinstance(error, errors.ProtocolError) and not line.startswith(b"ERR "):
            raise
        return error


def check_reply(reply: wire.Reply | errors.P2pfsError) -> None:
    """Check that the reply round-trips. An error's text is truncated to the maximum line length."""
    if isinstance(reply, wire.Reply):
        formatted = wire.format_ok(reply.length) if reply.is_last else wire.format_part(reply.length)
        assert wire.parse_reply(formatted) == reply
        return
    line = wire.format_error(reply)
    assert len(line) <= wire.MAX_LINE and line.count(b"\n") == 1
    parsed = parse_reply(line)
    assert isinstance(parsed, errors.P2pfsError) and parsed.token == reply.token
    assert len(line) > wire.MAX_LINE - 8 or str(parsed) == str(reply)


class Exchange(NamedTuple):
    """The bytes sent and received on one connection."""

    sent: bytes
    received: bytes


def _handle(session: Session, line: Line) -> None:
    """Handle any verb: read the request up to its outermost END, and reply with its size."""
    size = len(session.body())
    depth = 1 if line.verb.streams_in else 0
    while depth:
        record = session.next_record()
        depth += {"END": -1, "FILE": 1, "DIR": 1}.get(record.verb.name, 0)
        size += len(session.record_body(record))
    if line.verb.takes_descriptor:
        session.take_descriptor()
    session.reply(b"%d" % size)


def _spawn(name: str, fn: object, *args: object) -> object:
    raise AssertionError("nothing is started to serve one connection")


def serve(data: bytes) -> Exchange:
    """Serve one connection. The first byte selects the peer, which sends the remaining bytes."""
    peer = PEERS[data[0] % len(PEERS)] if data else PEERS[0]
    sent = b"".join(data[1:_MAX_SENT].splitlines(keepends=True)[:_MAX_LINES])
    server = Server(_spawn, _LIMITS)
    server.handlers.update(dict.fromkeys(VERBS, _handle))
    ours, theirs = socket.socketpair()
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
    with ours:
        ours.sendall(sent)
        ours.shutdown(socket.SHUT_WR)
        server._serve(Stream(theirs, "fuzz", _LIMITS, takes_descriptors=peer.kind == "local"), peer)
        ours.settimeout(10.0)
        received = b""
        while piece := ours.recv(65536):
            received += piece
    return Exchange(sent, received)


def check_exchange(exchange: Exchange) -> None:
    """Check that every response is well-formed, none is INTERNAL, and nothing follows a fatal error."""
    received, is_closed = exchange.received, False
    while received:
        assert not is_closed
        line, end, received = received.partition(b"\n")
        reply = parse_reply(line + end)
        if isinstance(reply, errors.P2pfsError):
            assert reply.token != errors.InternalError.token, reply
            is_closed = reply.is_fatal
        else:
            assert len(received) >= reply.length
            received = received[reply.length :]


def call(data: bytes) -> bytes:
    """Read a response as a client. The first byte selects how: whole, into a buffer, streamed, or as a final error."""
    kind, response = data[0] % 4 if data else 0, data[1:_MAX_SENT]
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(response)
        theirs.shutdown(socket.SHUT_WR)
        connection = Connection(Stream(ours, "fuzz", _LIMITS))
        with contextlib.closing(connection):
            try:
                return _call(connection, kind)
            except errors.P2pfsError as error:
                if error.is_fatal and not connection.is_broken:
                    raise AssertionError("it is out of step, and does not know it") from error
                raise


def _views_for(header: bytes, total: int) -> list[memoryview]:
    return [memoryview(bytearray(length)) for length in parse_lengths(header, [wire.MAX_SMALL], total)]


def _call(connection: Connection, kind: int) -> bytes:
    if kind == 0:
        return connection.request("STATUS")
    if kind == 1:
        views = connection.request_scattered(GETBLOCKS.name, "search", header_bytes=LENGTH.size, views_for=_views_for)
        return b"".join(views)
    if kind == 2:
        return b"".join(connection.stream("PINS"))
    return repr(connection.stream("STORE", body=b"{}").read_final_error()).encode()
