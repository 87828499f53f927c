"""Tests that connection and rate limits reject excessive clients while all others are still served."""

import contextlib
import os
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs import errors, metrics
from p2pfs.client.rpc import connection_pool as pool_module
from p2pfs.client.rpc import deadline as deadline_module
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.net import connection_limits, tls
from p2pfs.net import listen as listen_module
from p2pfs.net import server as server_module
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.connection_limits import ConnectionLimiter, UnauthenticatedClient, host_key
from p2pfs.net.server import Session
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import rights
from p2pfs.protocol.wire import Line
from tests.sockets import IS_GREEN, RunningServer, TlsFiles, issue_tls_files, read_all, running

MEMBER = "a" * 32


def status(session: Session, line: Line) -> None:
    session.reply(f"{session.peer.kind}".encode())


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningServer]:
    with running(tmp_path, {"HELLO": status, "STATUS": status}, max_connections=200) as started:
        yield started


def refused(reason: str) -> float:
    return metrics.CONNECTIONS_REFUSED.labels(reason).value


def open_checked(node: RunningServer, creds: TlsFiles) -> Connection:
    connection = connect(node.address, tls.client_context(*creds.files), 10.0, node.node.id)
    try:
        connection.request("STATUS")
    except BaseException:
        connection.close()
        raise
    return connection


# --- over real sockets -------------------------------------------------------------------------------

def test_oldest_unauthenticated_connections_are_evicted(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(connection_limits, "MAX_UNAUTHENTICATED_PER_HOST", 3)
    before = refused("crowd")
    member = issue_tls_files(tmp_path / "friend")
    with contextlib.ExitStack() as stack:
        silent = [stack.enter_context(node.raw()) for _ in range(10)]
        assert [read_all(sock) for sock in silent[:7]] == [b""] * 7  # long before the 10 s handshake timeout
        stack.enter_context(contextlib.closing(open_checked(node, member)))
        assert refused("crowd") - before == 8
        assert len(node.server._limiter._unauthenticated) == 2


def test_eviction_during_tls_wrap_closes_socket() -> None:
    ours, theirs = socket.socketpair()
    client = UnauthenticatedClient(ours, "host")

    def prepare(plain: socket.socket) -> socket.socket:
        changed = socket.socket(fileno=plain.detach())  # as ssl does it
        client.shutdown()
        return changed

    with theirs, client.wrap_socket(prepare):
        theirs.settimeout(10)
        assert theirs.recv(1) == b""


def test_connection_flood_does_not_affect_open_connections(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(connection_limits, "HANDSHAKE_BURST", 5)
    monkeypatch.setattr(connection_limits, "HANDSHAKES_PER_S", 0.0)
    before, handles = refused("rate"), len(os.listdir("/proc/self/fd"))
    with contextlib.closing(open_checked(node, issue_tls_files(tmp_path / "friend"))) as member:
        for number in range(200):
            with node.raw() as sock:
                if number >= 4:
                    assert read_all(sock) == b""
        assert member.request("STATUS") == b"member"
        assert refused("rate") - before == 196
    node.join()
    assert not node.server._limiter._unauthenticated
    assert len(os.listdir("/proc/self/fd")) <= handles


def test_admission_bug_costs_only_one_connection(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(host: str) -> None:
        raise RuntimeError("a bug")

    with monkeypatch.context() as patch:
        patch.setattr(node.server._limiter, "_may_begin", fail)
        with node.raw() as sock:
            assert read_all(sock) == b""
    assert "could not be accepted" in caplog.text
    open_checked(node, issue_tls_files(tmp_path / "friend")).close()


@pytest.mark.trouble
@pytest.mark.parametrize("option", [0, ssl.OP_IGNORE_UNEXPECTED_EOF])
def test_rate_limited_client_retries(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, option: int
) -> None:
    """HANDSHAKES_PER_S is shared by all clients at an address, and a loop of commands there must not see errors.

    The option changes the exception for a closed connection.
    """
    from_dir = tls.client_context_from_dir

    def with_option(folder: str) -> ssl.SSLContext:
        context = from_dir(folder)
        context.options |= option
        return context

    monkeypatch.setattr(pool_module, "client_context_from_dir", with_option)
    monkeypatch.setattr(connection_limits, "HANDSHAKE_BURST", 2)
    before, client = refused("rate"), issue_tls_files(tmp_path / "client", role="read")
    folder = str(Path(client.key).parent)
    for rate in (2.0, 2.0, 2.0, 1.0, 0.5, 0.25, 0.125):  # until it is slower than this machine
        monkeypatch.setattr(connection_limits, "HANDSHAKES_PER_S", rate)
        with contextlib.closing(Pool(node.address, folder)) as pool, pool.connection(Deadline(None)) as one:
            assert one.request("STATUS") == b"client"
        if refused("rate") > before:
            break
    assert refused("rate") > before
    monkeypatch.setattr(connection_limits, "HANDSHAKE_BURST", 0)
    with contextlib.closing(Pool(node.address, folder)) as pool:
        with pytest.raises(errors.DeadlinePassed), pool.connection(Deadline(0.3)):
            pass
        monkeypatch.setattr(deadline_module, "IDLE_TIMEOUT_S", 0.3)
        with pytest.raises(errors.Unreachable, match=r"no node answers.*several"), pool.connection(Deadline(None)):
            pass


def test_connection_limit_per_member(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(connection_limits, "CONNECTIONS_PER_MEMBER", 4)
    greedy, member = issue_tls_files(tmp_path / "greedy"), issue_tls_files(tmp_path / "friend")
    with contextlib.ExitStack() as stack:
        kept = [stack.enter_context(contextlib.closing(open_checked(node, greedy))) for _ in range(4)]
        with pytest.raises(errors.Busy, match=f"member {greedy.id} has 4 connections"):
            open_checked(node, greedy)
        stack.enter_context(contextlib.closing(open_checked(node, member)))
        assert all(connection.request("STATUS") == b"member" for connection in kept)
    node.join()
    open_checked(node, greedy).close()


def test_one_address_gets_at_most_half_the_slots(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    node.server._limiter._max_slots = 6
    with contextlib.ExitStack() as stack:
        for number in range(3):
            stack.enter_context(contextlib.closing(open_checked(node, issue_tls_files(tmp_path / f"m{number}"))))
        with pytest.raises(errors.Busy, match=r"127\.0\.0\.1 has 3 connections"):
            open_checked(node, issue_tls_files(tmp_path / "one-more"))
        with contextlib.closing(node.local()) as operator:
            assert operator.request("STATUS") == b"local"


def test_rejection_log_is_rate_limited(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(connection_limits, "HANDSHAKE_BURST", 0)
    for _ in range(50):
        with node.raw() as sock:
            assert read_all(sock) == b""
    assert len([record for record in caplog.records if "connections a second" in record.message]) == 1


@pytest.mark.trouble
def test_message_rate_limit_is_per_member(
    node: RunningServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(server_module.time, "sleep", pauses.append)
    monkeypatch.setattr(connection_limits, "MESSAGE_BURST_BYTES", 100_000)
    monkeypatch.setattr(node.server._limiter, "_clock", Clock())  # frozen, so that the allowance does not refill

    def respond(session: Session, line: Line) -> None:
        session.body()
        session.reply(bytes(40_000))

    node.server.handlers.update(PIN=respond, PUTBLOCKS=respond, PING=respond, READINDEX=respond)
    greedy, member = issue_tls_files(tmp_path / "greedy"), issue_tls_files(tmp_path / "friend")
    with contextlib.closing(open_checked(node, greedy)) as one, contextlib.closing(open_checked(node, member)) as other:
        for _ in range(5):
            one.request("PUTBLOCKS", 0, body=bytes(100_000))
        assert not pauses, "blocks are no messages"
        one.request("PIN", body=bytes(60_000))
        one.request("PIN", body=b"")
        expected = (
            2 * 60_000 + 40_000 / 4 + connection_limits.REQUEST_COST_BYTES - 100_000
        ) / connection_limits.MESSAGE_BYTES_PER_S
        assert pauses == [pytest.approx(expected, rel=0.1)]
        with contextlib.closing(open_checked(node, greedy)) as another:
            another.request("PIN", body=b"")
        assert len(pauses) == 2, "on whatever connection"
        other.request("PIN", body=b"")
        one.request("PING", body=b"")
        assert len(pauses) == 2, "nor do others, or its own probes, wait"
        for _ in range(400):
            one.request("READINDEX", 0)
        assert len(pauses) == 2, "Raft has its own, higher limit"
        for _ in range(100):
            one.request("READINDEX", 0)
        assert len(pauses) > 2


def test_a_process_at_its_share_of_the_control_socket_locks_out_no_other(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(server_module, "CONTROL_SLOTS", 9)
    with running(tmp_path, {"STATUS": status}) as node, contextlib.ExitStack() as stack:
        def ask() -> bytes:
            return stack.enter_context(contextlib.closing(node.local())).request("STATUS")

        assert [ask() for _ in range(8)] == [b"local"] * 8
        with pytest.raises(errors.Busy, match="has its share"):
            ask()
        monkeypatch.setattr(listen_module, "peer_pid", lambda sock: 1)
        assert ask() == b"local"


@pytest.mark.skipif(IS_GREEN, reason="clients are plain processes")
def test_client_retries_when_control_backlog_is_full(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(listen_module, "BACKLOG", 1)
    turned_away, stalled, accepting = [], threading.Event(), threading.Event()
    monkeypatch.setattr(listen_module, "peer_pid", lambda sock: stalled.set() or accepting.wait(60))

    def attempt(*args: Any, **more: Any) -> Connection:
        try:
            return connect(*args, **more)
        except errors.TurnedAway as error:
            turned_away.append(error)
            accepting.set()
            raise

    monkeypatch.setattr(pool_module, "connect", attempt)
    with running(tmp_path, {"HELLO": status, "STATUS": status}) as node, contextlib.ExitStack() as clients:
        # The server accepts one connection before it stalls. Doing so later would free a place in the backlog.
        clients.enter_context(contextlib.closing(node.local()))
        assert stalled.wait(60)
        with contextlib.suppress(errors.TurnedAway):
            while True:
                clients.enter_context(contextlib.closing(node.local()))
        with contextlib.closing(Pool(node.control, None)) as pool, pool.connection(Deadline(None)) as late:
            assert late.request("STATUS") == b"local"
    assert turned_away


# --- the connection limiter alone --------------------------------------------------------------------

class Clock:
    """A clock that is set by hand."""

    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def sock() -> Iterator[socket.socket]:
    with socket.socket() as made:
        yield made


def test_connection_rate_recovers_over_time(sock: socket.socket) -> None:
    clock = Clock()
    limiter = ConnectionLimiter(100, clock)
    admitted = [limiter.admit(sock, "10.0.0.1") for _ in range(connection_limits.HANDSHAKE_BURST + 10)]
    assert admitted.count(None) == 10
    assert limiter.admit(sock, "10.0.0.2") is not None
    clock.now += 1.0
    admitted = [limiter.admit(sock, "10.0.0.1") for _ in range(100)]
    assert 100 - admitted.count(None) == connection_limits.HANDSHAKES_PER_S


def test_total_unauthenticated_limit_evicts_oldest(sock: socket.socket) -> None:
    limiter = ConnectionLimiter(100, Clock())
    for number in range(connection_limits.MAX_UNAUTHENTICATED + 50):
        assert limiter.admit(sock, f"10.0.{number // 250}.{number % 250}") is not None
    assert len(limiter._unauthenticated) == connection_limits.MAX_UNAUTHENTICATED
    assert next(iter(limiter._unauthenticated)).host == "10.0.0.50"


@pytest.mark.trouble
def test_tracked_addresses_are_bounded(sock: socket.socket) -> None:
    limiter = ConnectionLimiter(100, Clock())
    for number in range(3 * connection_limits.MAX_TRACKED_HOSTS):
        client = limiter.admit(sock, f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}")
        assert client is not None
        limiter.forget(client)
    assert len(limiter._hosts) == connection_limits.MAX_TRACKED_HOSTS
    assert not limiter._unauthenticated


def test_slots_are_released(sock: socket.socket) -> None:
    limiter = ConnectionLimiter(2, Clock())
    peer = PeerIdentity(MEMBER, "member", "10.0.0.1:5", rights.MEMBER_RIGHTS)
    with limiter.slot(peer), pytest.raises(errors.Busy, match=r"10\.0\.0\.1 has 1 "), limiter.slot(peer):
        pass
    with pytest.raises(ZeroDivisionError), limiter.slot(peer):
        raise ZeroDivisionError
    assert not limiter._slots


def test_members_always_get_slots_for_probes(sock: socket.socket) -> None:
    """100 members on one machine use seven connections each, and unknown peers with certificates take all other slots.
    """
    limiter = ConnectionLimiter(512, Clock())
    members = {f"{number:032}": (f"10.0.0.1:{5000 + number}",) for number in range(100)}
    limiter.set_members(members)
    assert None not in [limiter.admit(sock, "10.0.0.1") for _ in range(700)]

    def slot(id: str, host: str = "10.0.0.1") -> contextlib.AbstractContextManager[None]:
        return limiter.slot(PeerIdentity(id, "member", f"{host}:5", rights.MEMBER_RIGHTS))

    with contextlib.ExitStack() as stack:
        for id in list(members)[1:]:
            for _ in range(7):
                stack.enter_context(slot(id))
        with contextlib.suppress(errors.Busy):
            for number in range(1000):
                stack.enter_context(slot(f"x{number}", f"10.0.1.{number % 250}"))
        for _ in range(connection_limits.SLOTS_FOR_PROBES):
            stack.enter_context(slot(next(iter(members))))
        with pytest.raises(errors.Busy):
            stack.enter_context(slot(next(iter(members))))


def test_ipv6_network_counts_as_one_client() -> None:
    limiter = ConnectionLimiter(512, Clock())
    peers = [PeerIdentity(MEMBER, "client", f"[2001:db8::{number:x}]:5", rights.GUEST_RIGHTS) for number in range(40)]
    limit = connection_limits.CONNECTIONS_PER_MEMBER
    with contextlib.ExitStack() as stack:
        for peer in peers[:limit]:
            stack.enter_context(limiter.slot(peer))
        with pytest.raises(errors.Busy, match=r"in 2001:db8::/64 has 36 connections"), limiter.slot(peers[limit]):
            pass
        for other in (peers[limit]._replace(id="b" * 32), peers[0]._replace(address="[2001:db8:0:1::1]:5")):
            stack.enter_context(limiter.slot(other))
    assert not limiter._slots
    assert len({connection_limits.quota_key(peer) for peer in peers}) == 1, "and no more of the buffers"


@pytest.mark.parametrize(("one", "other", "same"), [
    ("10.0.0.1", "10.0.0.2", False), ("10.0.0.1", "::ffff:10.0.0.1", True),
    ("2001:db8::1", "2001:db8::ffff:1", True), ("2001:db8:0:1::1", "2001:db8:0:2::1", False),
    ("fe80::1%eth0", "fe80::2%eth0", True), ("strange", "strange", True),
])
def test_host_key_groups_addresses(one: str, other: str, same: bool) -> None:
    assert (host_key(one) == host_key(other)) == same
