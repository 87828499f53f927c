"""Tests error handling on the client side of a connection, and a server that cannot accept connections."""

import contextlib
import datetime
import errno
import os
import socket
import ssl
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from p2pfs import errors
from p2pfs.net import certificates, listen, tls
from p2pfs.net import server as server_module
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line
from tests.sockets import (
    SHORT,
    RunningServer,
    ScriptedSocket,
    Signal,
    Task,
    issue_tls_files,
    read_all,
    running,
    spawn,
)

PIECE = bytes(wire.MAX_PART)


def refuse_store(session: Session, line: Line) -> None:
    session.body()
    session.part(b'{"bytes":0,"new_bytes":0}')
    session.next_record()
    # The server may send any error, even one that would otherwise mean that our own connection failed.
    raise errors.Unreachable("the last holder went away")


def hang_up(session: Session, line: Line) -> None:
    session._stream.close()
    raise errors.Unreachable("nobody hears this")


def status(session: Session, line: Line) -> None:
    session.reply(session.peer.kind.encode())


def send_until_it_fails(connection: Connection) -> None:
    def send() -> None:
        for _ in range(10_000):
            connection.send_record("PART", body=PIECE)

    with pytest.raises(errors.Unreachable):
        send()


# --- final errors ------------------------------------------------------------------------------------

def connect_as(node: RunningServer, kind: str, folder: Path) -> Connection:
    return node.local() if kind == "local" else node.member(folder)


@pytest.mark.parametrize("kind", ["local", "member"])
def test_final_error_is_read_after_send_fails(tmp_path: Path, kind: str) -> None:
    with running(tmp_path, {"STORE": refuse_store}, TimeLimits(linger_s=0.02)) as node, \
            contextlib.closing(connect_as(node, kind, tmp_path / "m")) as connection:
        response = connection.stream("STORE", body=b"{}")
        send_until_it_fails(connection)
        error = response.read_final_error()
        assert isinstance(error, errors.Unreachable) and str(error) == "the last holder went away"
        assert connection.is_broken
        with pytest.raises(errors.Unreachable, match="is closed"):
            connection.request("STATUS")


def test_silent_disconnect_has_no_final_error(tmp_path: Path) -> None:
    with running(tmp_path, {"STORE": hang_up}) as node, contextlib.closing(node.local()) as connection:
        response = connection.stream("STORE", body=b"{}")
        send_until_it_fails(connection)
        assert response.read_final_error() is None
        assert connection.is_broken


@pytest.mark.parametrize("left", [b"", b"PART 3\r\nab", b"PART 3\r\nabcERR NO_SP", b"PART 0\r\nOK 0\r\n"])
def test_truncated_final_error_is_ignored(left: bytes) -> None:
    connection = Connection(Stream(Sent(left), "script"))  # type: ignore[arg-type]
    assert connection.stream("STORE", body=b"{}").read_final_error() is None


class Sent(ScriptedSocket):
    """A socket that accepts every send, and returns its data one byte at a time."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data, [1])

    def send(self, data: bytes) -> int:
        return len(data)


# --- timeouts ----------------------------------------------------------------------------------------

class RecordingLimits(TimeLimits):
    """Timeouts that record each access. A client's deadline computes them on access, too."""

    accessed: list[str]

    @property
    def control_answer_s(self) -> float:
        self.accessed.append("control")
        return 10.0

    @property
    def bulk_answer_s(self) -> float:
        self.accessed.append("bulk")
        return 10.0

    @property
    def part_s(self) -> float:
        self.accessed.append("part")
        return 10.0


def test_each_timeout_is_read_when_its_wait_begins() -> None:
    limits = RecordingLimits()
    limits.accessed = []
    connection = Connection(Stream(Sent(b"PART 1\r\naPART 1\r\nbOK 0\r\nOK 0\r\n"), "script", limits))  # type: ignore[arg-type]
    response = connection.stream("READ", "x", 0, None)
    assert limits.accessed == []
    assert next(response) == b"a" and limits.accessed == ["bulk"]
    assert next(response) == b"b" and limits.accessed == ["bulk", "part"]
    assert list(response) == [] and limits.accessed == ["bulk", "part", "part"]
    connection.request("DIGESTS")
    assert limits.accessed[3:] == ["control"]


# --- accepting ---------------------------------------------------------------------------------------

class OutOfDescriptors:
    """A listener that temporarily fails with EMFILE."""

    def __init__(self, listener: socket.socket, pauses: list[float]) -> None:
        self._listener = listener
        self._pauses = pauses
        self.shutdown = listener.shutdown
        self.close = listener.close

    def accept(self) -> tuple[socket.socket, object]:
        if len(self._pauses) < 8:
            raise OSError(errno.EMFILE, "Too many open files")
        return self._listener.accept()


def test_accept_failures_back_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(server_module.time, "sleep", pauses.append)
    server = server_module.Server(spawn)
    server.listen_unix(str(tmp_path / "control.sock"), 0o600)
    endpoint = server._endpoints.pop()
    server._endpoints.append(endpoint._replace(listener=OutOfDescriptors(endpoint.listener, pauses)))  # type: ignore[arg-type]
    server.start({"STATUS": status})
    with contextlib.closing(connect(str(tmp_path / "control.sock"), None, 10.0, None)) as connection:
        assert connection.request("STATUS") == b"local"
    server.close()
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    assert "Too many open files; trying again in 0.1 s" in caplog.text


def test_control_socket_is_private_until_chmod(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, before = str(tmp_path / "control.sock"), []
    chmod = os.chmod

    def spy(name: str, mode: int) -> None:
        before.append(stat.S_IMODE(os.stat(name).st_mode) & 0o077)
        chmod(name, mode)

    monkeypatch.setattr(listen.os, "chmod", spy)
    umask = os.umask(0)
    try:
        listen.listen_unix(path, 0o660).close()
    finally:
        os.umask(umask)
    assert before == [0]
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o660


def test_full_node_accepts_again_after_disconnect(tmp_path: Path) -> None:
    with running(tmp_path, {"STATUS": status}, max_connections=1) as node:
        with contextlib.closing(node.member(tmp_path / "a")) as first:
            assert first.request("STATUS") == b"member"
            with contextlib.closing(node.member(tmp_path / "b")) as second, pytest.raises(errors.Busy):
                second.request("STATUS")
            with contextlib.closing(node.local()) as operator:
                assert operator.request("STATUS") == b"local"
        node.join()
        with contextlib.closing(node.member(tmp_path / "b")) as second:
            assert second.request("STATUS") == b"member"


def test_drain_finishes_current_request_only(tmp_path: Path) -> None:
    started, resume = Signal(), Signal()

    def slow(session: Session, line: Line) -> None:
        started.set()
        resume.wait()
        session.reply(b"done")

    with running(tmp_path, {"STATUS": slow}) as node, node.raw_local() as sock, node.raw_local() as idle:
        sock.sendall(b"STATUS\r\nSTATUS\r\n")
        started.wait()
        drained = Task(node.server.drain, 10.0)
        assert read_all(idle) == b""
        resume.set()
        assert read_all(sock) == b"OK 4\r\ndone"
        drained.result()


@pytest.mark.trouble
def test_half_open_connections_time_out(tmp_path: Path) -> None:
    # Long enough for a legitimate handshake on any machine.
    with running(tmp_path, {"STATUS": status}, SHORT._replace(handshake_s=2.0), max_connections=1) as node:
        silent = [node.raw() for _ in range(3)]
        assert [read_all(sock) for sock in silent] == [b""] * 3
        for sock in silent:
            sock.close()
        with contextlib.closing(node.member(tmp_path / "m")) as member:
            assert member.request("STATUS") == b"member"


# --- untrusted clients -------------------------------------------------------------------------------

def test_a_self_signed_certificate_is_not_served(tmp_path: Path) -> None:
    untrusted = issue_tls_files(tmp_path / "stranger")
    key = certificates.load_key(Path(untrusted.key).read_bytes())
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    # Use the real CA's name, to show that the signature is checked.
    issuer = certificates.derive_authority("one").certificate.subject
    pem = (
        x509.CertificateBuilder().subject_name(issuer).issuer_name(issuer).public_key(key.public_key())
        .serial_number(1).not_valid_before(now - day).not_valid_after(now + day).sign(key, None)
    ).public_bytes(Encoding.PEM)
    assert issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    Path(untrusted.cert).write_bytes(pem)
    with running(tmp_path, {"STATUS": status}) as node, node.raw() as plain:
        tls_sock = tls.connect(plain, tls.client_context(*untrusted.files), "node", 10.0)
        tls_sock.settimeout(10.0)
        with tls_sock:
            tls_sock.sendall(b"STATUS\r\n")
            with pytest.raises(ssl.SSLError, match=r"(?i)alert"):
                tls_sock.recv(100)
        node.join()
        assert not node.server._sessions
