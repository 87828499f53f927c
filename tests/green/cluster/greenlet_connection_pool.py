"""Tests pooled connections that end while their member stays alive, as after a restart or a secret rotation."""

import socket
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster.connection_pool import ConnectionPool
from p2pfs.cluster.peer_client import Caller, PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.net.client_connection import Connection
from p2pfs.net.framed_socket import Stream


class FakeConnection:
    """A fake connection that the other end may have closed."""

    def __init__(self) -> None:
        self.is_broken = self.is_streaming = self.is_closed = self.is_dead = False

    def close(self) -> None:
        self.is_closed = True

    def ask(self) -> str:
        if self.is_dead:
            self.is_broken = True
            raise errors.Unreachable("closed instead of answering")
        return "answer"


class FakeDialer:
    """Opens fake connections and keeps a list of them."""

    def __init__(self) -> None:
        self.connections: list[FakeConnection] = []

    def open(self) -> Connection:
        self.connections.append(FakeConnection())
        return cast("Connection", self.connections[-1])


class PoolUsers:
    """Greenlets that each hold a connection until `end` is called."""

    def __init__(self, pool: ConnectionPool, count: int) -> None:
        self._leave = green.Event()
        self._group = green.Group("users")
        for _ in range(count):
            self._group.spawn("user", pool.use, lambda connection, is_reused: self._leave.wait(30), 1.0)
        green.sleep(0)  # let each of them run

    def end(self) -> None:
        self._leave.set()
        assert self._group.join(30)


def test_retired_connection_finishes_call_and_closes() -> None:
    dialer = FakeDialer()
    pool = ConnectionPool(dialer.open, 3)
    PoolUsers(pool, 2).end()
    last = PoolUsers(pool, 1)
    pool.retire()
    first, second = dialer.connections
    assert {first.is_closed, second.is_closed} == {False, True}  # the one in use stays open
    last.end()
    assert first.is_closed
    assert second.is_closed
    assert [pool.use(lambda connection, is_reused: is_reused, 1.0) for _ in range(2)] == [False, True]


def test_retire_covers_connection_being_opened() -> None:
    dialer, may_open = FakeDialer(), green.Event()

    def open_late() -> Connection:
        assert may_open.wait(30)
        return dialer.open()

    pool = ConnectionPool(open_late, 1)
    user = PoolUsers(pool, 1)
    pool.retire()
    may_open.set()
    user.end()
    assert [conn.is_closed for conn in dialer.connections] == [True]


def test_call_retries_on_fresh_connection() -> None:
    dialer = FakeDialer()
    peer = PeerClient(Member("n", "n", ("127.0.0.1:1",)), Caller("me", "me", "0"), cast("Any", None), green.Group("x"))
    pool = peer._pools["bulk"] = ConnectionPool(dialer.open, 4)
    PoolUsers(pool, 4).end()
    for conn in dialer.connections:
        conn.is_dead = True
    assert peer.call("bulk", lambda connection: cast("Any", connection).ask()) == "answer"
    assert not peer.is_avoided


def test_retry_skips_connections_returned_while_waiting() -> None:
    """A stopping member finishes its pending requests and then closes, so a connection returned just then is dead too.
    """
    dialer, size = FakeDialer(), 2
    peer = PeerClient(Member("n", "n", ("127.0.0.1:1",)), Caller("me", "me", "0"), cast("Any", None), green.Group("x"))
    pool = peer._pools["bulk"] = ConnectionPool(dialer.open, 2, lambda: size)
    PoolUsers(pool, 2).end()
    other = PoolUsers(pool, 1)
    for conn in dialer.connections:
        conn.is_dead = True
    ends = green.Group("ends")

    def find_it_dead(connection: Any) -> Any:
        nonlocal size
        size = 1  # so that the retry has to wait for the other user
        ends.spawn("end", other.end)
        return connection.ask()

    assert peer.call("bulk", find_it_dead) == "answer"
    assert ends.join(30)
    assert len(dialer.connections) == 3


def test_failure_on_fresh_connection_avoids_peer() -> None:
    dialer = FakeDialer()
    peer = PeerClient(Member("n", "n", ("127.0.0.1:1",)), Caller("me", "me", "0"), cast("Any", None), green.Group("x"))
    peer._pools["bulk"] = ConnectionPool(dialer.open, 4)

    def hang_up(connection: Any) -> Any:
        connection.is_dead = True
        return connection.ask()

    with pytest.raises(errors.Unreachable):
        peer.call("bulk", hang_up)
    assert peer.is_avoided


@pytest.mark.parametrize(("failing", "has_lied", "is_avoided"), [
    (["bulk", "probe"], False, False), (["bulk"], False, True), (["probe"], True, True),
])
def test_a_probe_ends_the_avoidance_only_of_a_member_that_was_down(failing, has_lied, is_avoided) -> None:
    peer = PeerClient(Member("n", "n", ("127.0.0.1:1",)), Caller("me", "me", "0"), cast("Any", None), green.Group("x"))
    peer._pools = {name: ConnectionPool(FakeDialer().open, 1) for name in ("bulk", "probe")}

    def hang_up(connection: Any) -> Any:
        connection.is_dead = True
        return connection.ask()

    if has_lied:
        peer.penalize("sent wrong bytes")
    for pool in failing:
        with pytest.raises(errors.Unreachable):
            peer.call(pool, hang_up)
    peer.call("probe", lambda connection: cast("Any", connection).ask())
    assert peer.is_avoided == is_avoided


# --- streamed responses ------------------------------------------------------------------------------

class ScriptedPool:
    """A pool whose connections respond with these bytes to any request."""

    def __init__(self, data: bytes) -> None:
        self.sockets: list[socket.socket] = []
        self._far: list[socket.socket] = []
        self.pool = ConnectionPool(lambda: self._open(data), 1)

    def _open(self, data: bytes) -> Connection:
        near, far = socket.socketpair()
        far.sendall(data)
        self.sockets.append(near)
        self._far.append(far)
        return Connection(Stream(near, "script"))

    def close(self) -> None:
        self.pool.close()
        for far in self._far:
            far.close()

    def pin(self) -> tuple[bool, bytes]:
        """Send PIN; return whether the connection was reused, and the response."""
        return self.pool.use(lambda connection, is_reused: (is_reused, connection.request("PIN", body=b"[]")), 1.0)


def test_partly_read_connection_is_not_reused() -> None:
    """Otherwise the next request would read the rest of this response, and each later one its predecessor's."""
    far = ScriptedPool(b"PART 2\r\n[]OK 0\r\nOK 2\r\n{}")

    def use(connection: Connection, is_reused: bool) -> None:
        assert next(connection.stream("DIFFPINS", 1, body=b"")) == b"[]"
        raise errors.TooBig("more than we take")

    for number in range(2):
        with pytest.raises(errors.TooBig):
            far.pool.use(use, 1.0)
        assert [near.fileno() for near in far.sockets] == [-1] * (number + 1)
    far.close()


@pytest.mark.parametrize("answer", [
    b"PART 2\r\n[]OK 0\r\n", b"ERR NOT_FOUND gone\r\n", b"PART 0\r\nERR NOT_FOUND gone\r\n",
])
def test_fully_read_connection_is_reused(answer: bytes) -> None:
    far = ScriptedPool(answer + b"OK 2\r\n{}")

    def use(connection: Connection, is_reused: bool) -> None:
        list(connection.stream("DIFFPINS", 1, body=b""))
        raise errors.NotFound("nothing of use in it")

    with pytest.raises(errors.NotFound):
        far.pool.use(use, 1.0)
    assert far.pin() == (True, b"{}")
    far.close()


def test_lost_hedges_keep_the_error_that_caused_them() -> None:
    peer = PeerClient(Member("n", "n", ("127.0.0.1:1",)), Caller("me", "me", "0"), cast("Any", None), green.Group("x"))
    peer.avoid("closed the connection early")
    for _ in range(5):
        peer.record_lost_hedge()
    assert peer.is_avoided and peer.recent_error == "closed the connection early"
