"""Tests how the gateway reads an upload from a real connection: in few jobs, and holding nothing while it waits."""

import contextlib
import random
import socket

import pytest

from p2pfs import errors, green
from p2pfs.gateway.common.upload_body import UploadBody
from p2pfs.gateway.http import parser, threads_and_buffers
from p2pfs.gateway.http.body import Body
from p2pfs.gateway.s3.payload import Payload

CONTENT = random.Random(1).randbytes(5 << 20)
HEADERS = {
    "transfer-encoding": "chunked", "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
    "x-amz-decoded-content-length": str(len(CONTENT)),
}


def chunked(data: bytes, size: int) -> bytes:
    pieces = [data[start : start + size] for start in range(0, len(data), size)]
    return b"".join(b"%x\r\n%b\r\n" % (len(it), it) for it in [*pieces, b""])


SENT = chunked(chunked(CONTENT, 65536), 9000)


class Link:
    def __init__(self, client: socket.socket, server: socket.socket, group: green.Group) -> None:
        self.client, self.group = client, group
        self.body = body = Body(parser.RequestReader(server), parser.Head("PUT", "/", "1.1", False, HEADERS))
        self.upload = UploadBody(body, content=Payload(body, HEADERS))

    def read(self, keepalive=bool) -> list[bytes]:
        return [bytes(it) for it in self.upload.chunks(keepalive)]


@pytest.fixture
def link():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server, contextlib.closing(green.Group("test")) as group, green.deadline(60, "it"),
    ):
        yield Link(client, server, group)
    assert len(threads_and_buffers._free) == threads_and_buffers.LARGE_BUFFERS


def test_small_chunks_are_forwarded_in_large_pieces(link: Link) -> None:
    link.group.spawn("send", link.client.sendall, SENT)
    pieces = link.read()
    assert b"".join(pieces) == CONTENT
    assert len(pieces) <= 8


def test_tiny_chunks_that_have_arrived_are_not_waited_for(link: Link, monkeypatch) -> None:
    waits = []
    monkeypatch.setattr(link.body._reader._inflow, "wait", lambda *args: waits.append(args))
    link.client.sendall(chunked(chunked(CONTENT[:5000], 5000), 1))
    with pytest.raises(Exception, match="IncompleteBody"):
        link.read()
    assert len(waits) <= 1


def test_an_upload_goes_on_without_large_buffers(link: Link) -> None:
    link.group.spawn("send", link.client.sendall, SENT)
    with contextlib.ExitStack() as others:
        for _ in range(threads_and_buffers.LARGE_BUFFERS):
            others.enter_context(threads_and_buffers.scratch(1 << 20))
        pieces = link.read()
    assert b"".join(pieces) == CONTENT
    assert max(map(len, pieces)) == threads_and_buffers.SMALL_BYTES


def test_no_buffer_is_held_while_the_client_is_waited_for(link: Link, monkeypatch) -> None:
    monkeypatch.setattr(parser, "GATHER_S", 0.001)
    free = []

    def send_more() -> None:
        start = len(free) * 70_001
        free.append(len(threads_and_buffers._free))
        link.client.sendall(SENT[start : start + 70_001])

    assert b"".join(link.read(send_more)) == CONTENT
    assert set(free) == {threads_and_buffers.LARGE_BUFFERS}


def test_a_client_that_always_has_a_little_is_kept_alive(link: Link, monkeypatch) -> None:
    """An encryptor forwards nothing for minutes then, and the node would give up."""
    monkeypatch.setattr(parser, "GATHER_S", 0.001)
    calls = []
    with contextlib.closing(link.upload.chunks(lambda: calls.append(1))) as chunks:
        for number in range(3):
            link.client.sendall(SENT[number * 100 :][:100])
            assert next(chunks) and len(calls) > number


@pytest.mark.parametrize("missing", [1, 6, 12, 100_000])
def test_a_truncated_body_has_no_end(link: Link, missing: int) -> None:
    link.group.spawn("send", lambda: (link.client.sendall(SENT[:-missing]), link.client.close()))
    with pytest.raises(errors.Interrupted):
        link.read()


def test_no_byte_is_waited_for_twice(link: Link, monkeypatch) -> None:
    """The last piece begins with what the decoder has read ahead."""
    monkeypatch.setattr(parser, "GATHER_S", 3600)
    link.group.spawn("send", link.client.sendall, chunked(chunked(CONTENT, (1 << 20) - 100), 1 << 30))
    assert b"".join(link.read()) == CONTENT


def test_small_chunks_of_an_unknown_total_are_gathered(link: Link) -> None:
    def trickle() -> None:
        for _ in range(20):
            link.client.sendall(b"1\r\nx\r\n")
            green.sleep(0.001)
        link.client.sendall(b"0\r\n\r\n")
        link.client.close()

    link.body._started -= 3600
    link.upload = UploadBody(link.body)
    link.group.spawn("send", trickle)
    assert b"".join(pieces := link.read()) == b"x" * 20
    assert len(pieces) <= 2
