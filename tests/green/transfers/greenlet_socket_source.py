"""Reads an upload from a passed connection."""

import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest

from p2pfs import errors, green
from p2pfs.content.progress import Work
from p2pfs.net.pacing import receiving
from p2pfs.transfers import intake
from p2pfs.transfers.intake import SocketSource


@pytest.fixture
def ends() -> Iterator[SimpleNamespace]:
    with socket.create_server(("127.0.0.1", 0)) as listener, closing(green.NativePool("test", 1)) as pool, \
            socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        ingest = Work()
        ingest.local = pool
        yield SimpleNamespace(client=client, server=server, ingest=ingest)


def test_threads_hash_exactly_the_body_and_the_connection_is_left_as_it_was(ends, monkeypatch):
    hashed, view = [], memoryview(bytearray(100))
    recorder = SimpleNamespace(update=lambda data: hashed.append((threading.get_native_id(), bytes(data))))
    monkeypatch.setitem(intake.HASHES, "MD5", lambda: recorder)
    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"head", 10, ["MD5"])) as source:
        assert [source.read_arrived(view[:3]), source.read_arrived(view[3:])] == [3, 1]
        ends.client.sendall(b"-body-next")
        assert source.wait(100, 30)
        assert (source.read_arrived(view[4:]), source.is_eof) == (6, True)
    assert view[:10] == b"".join(data for _, data in hashed) == b"head-body-"
    assert threading.get_native_id() not in dict(hashed)
    assert ends.server.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
    assert ends.server.recv(100) == b"next"


def test_a_pause_is_allowed_for_as_long_as_the_bytes_have_earned(ends, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(receiving, "time", SimpleNamespace(monotonic=lambda: now[0]))

    def pause(seconds):
        monkeypatch.setattr(green, "await_readable", lambda *_: now.append(now.pop() + seconds))
        source.wait(50_000, 5)

    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"", 10**6, ["MD5"])) as source:
        for _ in range(3):  # a trickle is progress, although it wakes nobody
            pause(59)
            ends.client.sendall(b"x")
            pause(0)
        ends.client.sendall(bytes(20_000))
        assert source.read_arrived(memoryview(bytearray(10**5))) == 20_003
        pause(79)
        with pytest.raises(errors.Interrupted, match="timed out"):
            pause(2)


def test_a_failed_store_ends_the_wait_for_the_client(ends, monkeypatch):
    monkeypatch.setattr(intake, "CHECK_S", 0.01)
    ends.ingest.park = lambda spool: None
    with closing(SocketSource(ends.ingest, ends.server.fileno(), b"", 100, ["MD5"])) as source, \
            closing(green.Group("test")) as group:
        group.spawn("fail", ends.ingest.fail, "test", errors.NoSpace("full"))
        with pytest.raises(errors.NoSpace):
            intake.Intake(None, None, ends.ingest).wait(source, 100)
