"""Tests connecting to host names while the resolver hangs."""

import _socket
import os
import socket
import threading
from collections.abc import Iterator

import pytest

from p2pfs import errors
from p2pfs.net import dns
from p2pfs.net.client_connection import _connect_tcp
from tests.sockets import Task
from tests.unit.net.fake_resolver import WAIT_S, FakeResolver


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeResolver]:
    resolver = FakeResolver()
    monkeypatch.setattr(_socket, "getaddrinfo", resolver)
    yield resolver
    resolver.release()


@pytest.fixture
def port() -> Iterator[int]:
    """A port with a listener on 127.0.0.1 only."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def test_hanging_lookup_does_not_block_others(resolver: FakeResolver, port: int) -> None:
    hanging = [Task(_connect_tcp, f"hangs-{number}:{port}", WAIT_S) for number in range(20)]
    for host in ("127.0.0.1", "one", "two"):
        with _connect_tcp(f"{host}:{port}", 10.0) as sock:
            assert sock.getpeername() == ("127.0.0.1", port)
    resolver.release()
    for task in hanging:
        with pytest.raises(errors.Unreachable, match="Temporary failure"):
            task.result()


def test_lookup_times_out_and_is_shared(resolver: FakeResolver) -> None:
    for _ in range(3):
        with pytest.raises(errors.Unreachable, match=r"does not answer within 0\.01 s"):
            _connect_tcp("hangs:1", 0.01)
    assert resolver.queried == ["hangs"]


def test_concurrent_lookups_are_limited(resolver: FakeResolver, monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    monkeypatch.setattr(dns, "MAX_LOOKUPS", 2)
    before = len(os.listdir("/proc/self/fd"))
    for host, reason in (("a", "does not answer"), ("b", "does not answer"), ("c", "2 other DNS lookups")):
        with pytest.raises(errors.Unreachable, match=reason):
            _connect_tcp(f"{host}:1", 0.01)
    resolver.release()
    _join()
    _connect_tcp(f"one:{port}", 10.0).close()
    _join()
    assert len(os.listdir("/proc/self/fd")) <= before


def _join() -> None:
    """Wait until all lookups have finished."""
    for thread in threading.enumerate():
        if thread.name.startswith("look-up-"):
            thread.join(WAIT_S)
