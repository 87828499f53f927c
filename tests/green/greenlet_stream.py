"""Tests `Stream` over a gevent socket."""

import socket

import pytest

from p2pfs import errors, green
from p2pfs.net.framed_socket import Stream


def test_can_read_neither_consumes_nor_yields():
    ours, theirs = socket.socketpair()
    stream, group, ran = Stream(ours, "other"), green.Group("others"), []
    ours.settimeout(7)
    group.spawn("other", ran.append, True)
    assert not stream.can_read()
    assert (ran, ours.gettimeout()) == ([], 7)
    theirs.sendall(b"line\n")
    assert stream.can_read()
    assert stream.read_line(5) == b"line\n"
    assert not stream.can_read()
    theirs.close()
    assert stream.can_read(), "the end"
    stream.close()
    group.close()


def test_a_tls_socket_that_is_closed_during_a_send_is_a_broken_connection():
    class ClosedMeanwhile(socket.socket):
        def send(self, data):
            self.close()
            raise AttributeError("'NoneType' object has no attribute 'write'")

    with pytest.raises(errors.Unreachable):
        Stream(ClosedMeanwhile(), "other").send(b"line\n")
