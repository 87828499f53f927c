"""Tests that a peer that is no longer trusted gets the response to its current request, and no more."""

import contextlib
import time
import types
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.net import certificates, tls
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.server import Session
from p2pfs.protocol.wire import Line
from tests.sockets import Signal, Task, issue_tls_files, running


def reply_issuer(session: Session, line: Line) -> None:
    session.reply(session.peer.issuer.encode())


def test_connections_end_when_issuer_is_distrusted(tmp_path: Path) -> None:
    old, new = (certificates.derive_authority(secret).name for secret in ("old", "new"))
    trusted = {old, new}
    node = issue_tls_files(tmp_path / "node", "new", accepts=("old",))
    arrived, resume = Signal(), Signal()

    def slow(session: Session, line: Line) -> None:
        arrived.set()
        resume.wait()
        session.reply(b"to the end")

    def refusal(peer: tls.PeerIdentity) -> str | None:
        return None if peer.kind == "local" or peer.issuer in trusted else "not any more"

    with (
        running(
            tmp_path, {"STATUS": reply_issuer, "PINS": reply_issuer, "STAT": slow}, node=node, refusal=refusal
        ) as started,
        contextlib.ExitStack() as stack,
    ):
        def connect_with(secret: str) -> Connection:
            files = issue_tls_files(tmp_path / secret, secret, accepts=("new",))
            return connect(started.address, tls.client_context(*files.files), 10.0, None)

        idle, busy, current = (
            stack.enter_context(contextlib.closing(it)) for it in map(connect_with, ("old", "old", "new"))
        )
        local = stack.enter_context(contextlib.closing(started.local()))
        assert idle.request("STATUS") == busy.request("STATUS") == old.encode()
        assert current.request("STATUS") == new.encode()
        last = Task(busy.request, "STAT", "x")
        arrived.wait()
        trusted.remove(old)
        assert started.server.close_disallowed() == 2
        with pytest.raises(errors.Unreachable):
            idle.request("STATUS")
        resume.set()
        assert last.result() == b"to the end"
        with pytest.raises(errors.Unreachable):
            busy.request("STATUS")
        assert current.request("STATUS") == new.encode()
        local.request("STATUS")
        # The same applies to a peer that completes its handshake afterwards.
        late = stack.enter_context(contextlib.closing(connect_with("old")))
        with pytest.raises(errors.IdentityRefused, match="not any more"):
            late.request("STATUS")


@pytest.mark.parametrize("role", ["", "read"])
def test_a_connection_does_not_outlive_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    short = issue_tls_files(tmp_path / "short", role=role, days=1)
    with running(tmp_path, {"STATUS": reply_issuer}) as node, \
            contextlib.closing(connect(node.address, tls.client_context(*short.files), 10.0, None)) as connection:
        assert connection.request("STATUS")
        later = time.time() + 86400 + 1
        monkeypatch.setattr("p2pfs.net.server.time", types.SimpleNamespace(
            time=lambda: later, sleep=time.sleep, monotonic=time.monotonic
        ))
        with pytest.raises(errors.IdentityRefused, match="certificate has expired since the connection began"):
            connection.request("STATUS")
        with pytest.raises(errors.Unreachable):
            connection.request("STATUS")
