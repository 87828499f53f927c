"""Sends to fast, stalled and closed peers from native threads."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from p2pfs import green
from p2pfs.net import partial_send
from p2pfs.net.partial_send import send_partial_in

DATA = memoryview(random.Random(1).randbytes(4 * 1024 * 1024))


@pytest.fixture
def thread() -> Iterator[green.NativePool]:
    with closing(green.NativePool("send", 1)) as pool:
        yield pool


def receive(sock: socket.socket, count: int) -> bytes:
    with sock.makefile("rb") as file:
        return file.read(count)


def test_a_stalled_peer_gets_exactly_the_reported_bytes(thread: green.NativePool) -> None:
    sender, peer = socket.socketpair()
    with peer:
        with sender:
            sent = send_partial_in(thread.run, sender, DATA)
            assert send_partial_in(thread.run, sender, DATA[sent:]) == 0
        assert 0 < sent < len(DATA)
        assert receive(peer, -1) == DATA[:sent]


def test_a_stalled_peer_holds_no_thread(thread: green.NativePool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partial_send, "MAX_STALL_S", 600.0)
    monkeypatch.setattr(partial_send, "MAX_SEND_S", 600.0)
    (stalled, idle), (sender, peer) = socket.socketpair(), socket.socketpair()
    with stalled, idle, sender, peer, closing(green.Group("test")) as group, green.deadline(60, "the send"):
        group.spawn("stalled", send_partial_in, thread.run, stalled, DATA)
        received = group.spawn("receive", receive, peer, len(DATA))
        green.sleep(0)
        assert send_partial_in(thread.run, sender, DATA) == len(DATA)
        assert received.get() == DATA


def test_a_closed_peer_is_an_error(thread: green.NativePool) -> None:
    sender, peer = socket.socketpair()
    peer.close()
    with sender, pytest.raises(BrokenPipeError):
        send_partial_in(thread.run, sender, DATA)
