"""Sends to fast, slow, stalled and closed peers."""

import random
import socket
from contextlib import closing, suppress

import pytest

from p2pfs import green
from p2pfs.net.pacing import sending
from p2pfs.net.pacing.sending import Content, PacedSender
from p2pfs.net.pacing.spool import Spool, SpoolLimits
from p2pfs.net.socket_sink import SocketSink

MIB = 1024 * 1024
DATA = random.Random(1).randbytes(4 * MIB)


class Blocks(Content):
    """Counts the blocks that it reads, and the buffers that it holds."""

    def __init__(self):
        super().__init__(self._read, len(DATA))
        self.reads = self.held = 0

    def _read(self, offset):
        self.held += 1
        try:
            while offset < len(DATA):
                self.reads += 1
                yield DATA[offset : (offset := (offset // MIB + 1) * MIB)]
        finally:
            self.held -= 1


@pytest.fixture
def thread():
    with closing(green.NativePool("send", 1)) as pool:
        yield pool


@pytest.fixture
def ends():
    ours, peer = socket.socketpair()
    with ours, peer, green.deadline(60, "the test"):
        yield ours, peer


def sender_for(sock, thread, **limits):
    return PacedSender(SocketSink(sock, thread.run), Spool(SpoolLimits(**limits), thread.run))


@pytest.mark.parametrize(("memory", "disk"), [(8 * MIB, 0), (0, 8 * MIB), (0, 0)], ids=["memory", "disk", "neither"])
def test_a_slow_peer_holds_no_buffer(ends, thread, tmp_path, memory, disk):
    (ours, peer), content, received = ends, Blocks(), b""
    sender = sender_for(ours, thread, memory=memory, disk=disk, directory=str(tmp_path))
    with closing(green.Group("test")) as group:
        sending = group.spawn("send", sender.send, content)
        while len(received) < len(DATA):
            while not sending.dead and not (sender.is_waiting and not SocketSink(ours).await_room(0.001)):
                green.sleep(0.001)
            assert not content.held
            assert thread.run(bool, 1), "nor a thread"
            received += peer.recv(MIB)
    assert received == DATA and sender.sent == len(DATA)
    assert content.reads == 4 if memory or disk else content.reads > 4


def test_a_stalled_peer_is_given_up(ends, thread, monkeypatch):
    monkeypatch.setattr(sending, "STALL_S", 0.01)
    (ours, peer), sender = ends, sender_for(ends[0], thread)
    with pytest.raises(TimeoutError):
        sender.send(Blocks())
    ours.close()
    with peer.makefile("rb") as file:
        assert sender.sent and file.read() == DATA[: sender.sent]


def test_a_closed_peer_is_an_error(ends, thread):
    ends[1].close()
    with pytest.raises(BrokenPipeError):
        sender_for(ends[0], thread).send(Blocks())


def test_a_tls_peer_that_resets_a_full_socket_is_an_error(thread):
    class LikeTls(socket.socket):
        _sslobj = None

    with socket.create_server(("127.0.0.1", 0)) as listener, LikeTls() as ours, green.deadline(10, "the test"):
        ours.connect(listener.getsockname())
        with listener.accept()[0]:
            ours.settimeout(0.2)
            with suppress(TimeoutError):
                while True:
                    ours.send(DATA)
        with pytest.raises(OSError, match="not connected"):
            sender_for(ours, thread).send(Blocks())
