"""Tests that a revoked peer is cut off immediately and is given the reason."""

import contextlib
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.cluster.peer_client import Caller
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import Member
from p2pfs.net import tls
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.server import Session
from p2pfs.protocol.wire import Line
from tests.sockets import RunningServer, Signal, Task, TlsFiles, issue_tls_files, running


def status(session: Session, line: Line) -> None:
    session.reply(b"fine")


def revoking(revoked: set[str]) -> tls.PeerFilter:
    return lambda peer: f"{peer.id} was revoked in this cluster" if peer.id in revoked else None


def connect_as(node: RunningServer, creds: TlsFiles) -> Connection:
    return connect(node.address, tls.client_context(*creds.files), 10.0, node.node.id)


@pytest.mark.parametrize("role", ["", "admin"])
def test_revoked_peer_gets_reason_and_is_disconnected(tmp_path: Path, role: str) -> None:
    bad, good = issue_tls_files(tmp_path / "bad", role=role), issue_tls_files(tmp_path / "good", role=role)
    with running(tmp_path, {"STATUS": status}, refusal=revoking({bad.id})) as node:
        with contextlib.closing(connect_as(node, bad)) as connection:
            with pytest.raises(errors.IdentityRefused, match=f"{bad.id} was revoked in this cluster"):
                connection.request("STATUS")
            with pytest.raises(errors.Unreachable):
                connection.request("STATUS")
        with contextlib.closing(connect_as(node, good)) as connection:
            assert connection.request("STATUS") == b"fine"


def test_only_revoked_connections_are_closed(tmp_path: Path) -> None:
    started, resume = Signal(), Signal()

    def slow(session: Session, line: Line) -> None:
        session.part(b"one")
        started.set()
        resume.wait()
        session.part(b"two")
        session.reply()

    revoked: set[str] = set()
    bad, good = issue_tls_files(tmp_path / "bad"), issue_tls_files(tmp_path / "good")
    verbs = {"STATUS": status, "PINS": slow}
    with running(tmp_path, verbs, refusal=revoking(revoked)) as node, contextlib.ExitStack() as stack:
        idle, busy, other = (
            stack.enter_context(contextlib.closing(connect_as(node, creds))) for creds in (bad, bad, good)
        )
        local = stack.enter_context(contextlib.closing(node.local()))
        for connection in (idle, other, local):
            assert connection.request("STATUS") == b"fine"
        reading = Task(list, busy.stream("PINS"))
        started.wait()
        revoked.add(bad.id)
        node.server.close_disallowed(force=True)
        with pytest.raises(errors.Unreachable):
            reading.result()
        with pytest.raises(errors.Unreachable):
            idle.request("STATUS")
        resume.set()
        for connection in (other, local):
            assert connection.request("STATUS") == b"fine"


def test_connect_applies_peer_filter(tmp_path: Path) -> None:
    def refusal(peer: tls.PeerIdentity) -> str | None:
        return f"not to the {peer.kind} {peer.id}"

    with running(tmp_path, {}) as node:
        context = tls.client_context(*issue_tls_files(tmp_path / "m").files)
        with pytest.raises(errors.IdentityRefused, match=f"not to the member {node.node.id}"):
            connect(node.address, context, 10.0, None, peer_filter=refusal)
        node.join()


def test_revoked_member_is_not_dialled(tmp_path: Path) -> None:
    me = issue_tls_files(tmp_path / "me")
    with running(tmp_path, {"STATUS": status}) as node:
        peers = Peers(
            Caller(me.id, "me", "0" * 16), lambda: tls.client_context(*me.files), revoking({node.node.id})
        )
        member = Member(node.node.id, "them", (node.address,))
        with pytest.raises(errors.IdentityRefused, match=f"{member.id} was revoked"):
            peers.dial(node.address)
        with pytest.raises(errors.IdentityRefused, match=f"{member.id} was revoked"):
            peers.get(member).call("bulk", lambda connection: connection.request("STATUS"))
        peers.close()
        node.join()
