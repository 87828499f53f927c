"""Tests that a connection pool follows its changing size, and closes connections that were idle for long."""

from collections.abc import Iterator
from typing import cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster import connection_pool
from p2pfs.cluster.connection_pool import MAX_IDLE_S, ConnectionPool
from p2pfs.net.client_connection import Connection

MAX_SIZE = 6


class FakeConnection:
    """A fake connection that only records whether it is closed."""

    def __init__(self) -> None:
        self.is_broken = self.is_streaming = self.is_closed = False

    def close(self) -> None:
        self.is_closed = True


def settle() -> None:
    """Let all greenlets run until they block."""
    for _ in range(4):
        green.sleep(0)


class PoolHarness:
    """A pool whose users hold their connections until the test releases them."""

    def __init__(self, group: green.Group) -> None:
        self.size = MAX_SIZE
        self.opened: list[FakeConnection] = []
        self.pool = ConnectionPool(self._open, MAX_SIZE, lambda: self.size)
        self.holders: list[green.Event] = []
        self._group = group

    def _open(self) -> Connection:
        self.opened.append(FakeConnection())
        return cast(Connection, self.opened[-1])

    def _hold(self, connection: Connection, is_reused: bool) -> None:
        leave = green.Event()
        self.holders.append(leave)
        assert leave.wait(30)
        self.holders.remove(leave)

    def add_users(self, count: int) -> int:
        """Add `count` users; return how many now hold a connection."""
        for _ in range(count):
            self._group.spawn("user", self.pool.use, self._hold, 10.0)
        settle()
        return len(self.holders)

    def leave(self, count: int) -> int:
        """Release `count` users, which admits waiting ones; return how many now hold a connection."""
        for leave in self.holders[:count]:
            leave.set()
        settle()
        return len(self.holders)


@pytest.fixture
def world() -> Iterator[PoolHarness]:
    group = green.Group("test")
    yield PoolHarness(group)
    group.close()


def test_pool_grows_on_next_use(world: PoolHarness) -> None:
    world.size = 2
    assert world.add_users(4) == 2
    world.size = 5
    assert world.add_users(0) == 2
    assert world.add_users(1) == 5


def test_busy_pool_shrinks(world: PoolHarness) -> None:
    assert world.add_users(3 * MAX_SIZE) == MAX_SIZE
    world.size = 2
    assert world.leave(MAX_SIZE) == 2
    world.size = MAX_SIZE
    assert world.add_users(1) == MAX_SIZE


def test_a_slot_is_never_lost(world: PoolHarness) -> None:
    for size in (1, 6, 2, 5, 3, 1, 6):
        world.size = size
        assert world.add_users(2 * MAX_SIZE) == size
        while world.holders:
            world.leave(MAX_SIZE)


def test_wait_for_slot_times_out(world: PoolHarness) -> None:
    world.size = 1
    world.add_users(1)
    with pytest.raises(errors.DeadlinePassed):
        world.pool.use(lambda connection, is_reused: None, 0.001)


def test_idle_connections_are_closed_during_use(
    world: PoolHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(connection_pool.time, "monotonic", lambda: now)
    world.add_users(3)
    world.leave(3)
    now = MAX_IDLE_S / 2
    world.pool.use(lambda connection, is_reused: None, 10.0)
    now = MAX_IDLE_S
    world.pool.use(lambda connection, is_reused: None, 10.0)
    assert [each.is_closed for each in world.opened].count(True) == 2
