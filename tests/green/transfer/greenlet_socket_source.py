"""Reads an upload from a passed connection."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest

from p2pfs import errors, green
from p2pfs.node.transfer import socket_source
from p2pfs.node.transfer.progress import Work
from p2pfs.node.transfer.socket_source import SocketSource


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    monkeypatch.setattr(socket_source, "CHECK_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as listener, closing(green.NativePool("test", 1)) as pool, \
            socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        ingest = Work()
        ingest.local = pool
        yield SimpleNamespace(client=client, server=server, ingest=ingest)


def test_threads_hash_exactly_the_body_and_the_connection_is_left_as_it_was(ends, monkeypatch):
    hashed, view = [], memoryview(bytearray(100))
    recorder = SimpleNamespace(update=lambda data: hashed.append((threading.get_native_id(), bytes(data))))
    monkeypatch.setitem(socket_source.HASHES, "MD5", lambda: recorder)
    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"head", 10, ["MD5"])) as source:
        assert [source.read_into(view[:3]), source.read_into(view[3:])] == [3, 1]
        ends.client.sendall(b"-body-next")
        assert [source.read_into(view[4:]), source.read_into(view[10:])] == [6, 0]
    assert view[:10] == b"".join(data for _, data in hashed) == b"head-body-"
    assert threading.get_native_id() not in dict(hashed)
    assert ends.server.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
    assert ends.server.recv(100) == b"next"


def test_a_trickle_counts_as_progress_and_silence_does_not(ends, monkeypatch):
    view = memoryview(bytearray(100))
    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"", 100, ["MD5"])) as source:
        for _ in range(2):
            ends.client.sendall(b"x")
            assert source.read_into(view) == 1
        monkeypatch.setattr(socket_source, "STALL_S", 0.0)
        with pytest.raises(errors.Interrupted, match="timed out"):
            source.read_into(view)


def test_a_failed_store_ends_the_wait_for_the_client(ends):
    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"", 100, ["MD5"])) as source, \
            closing(green.Group("test")) as group:
        group.spawn("fail", ends.ingest.fail, "test", errors.NoSpace("full"))
        with pytest.raises(errors.NoSpace):
            source.read_into(memoryview(bytearray(100)))
