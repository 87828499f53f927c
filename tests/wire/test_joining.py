"""Tests over real sockets and TLS what an invitation allows a guest to do."""

import contextlib
import dataclasses
import datetime
import json
import time
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from p2pfs import config, errors
from p2pfs.access.invitations import Invitations
from p2pfs.access.joining import JoinHandlers
from p2pfs.net import certificates, tls
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.handler_session import handlers_of
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import MODE
from p2pfs.protocol.block_verbs import GETBLOCKS
from p2pfs.protocol.invitation import InvitationToken, format_token, parse_token, server_name
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import Line
from p2pfs.setup.join import _context, request_join
from tests.sockets import RunningServer, TlsFiles, issue_tls_files, running

SECRET = "a" * 64
CLUSTER = certificates.derive_authority(SECRET).fingerprint


class Clock:
    """The wall clock of a node."""

    def __init__(self) -> None:
        self.time = time.time()

    def __call__(self) -> float:
        return self.time


class InvitingNode(NamedTuple):
    """A node that serves JOIN. All other verbs are stubs."""

    running: RunningServer
    invitations: Invitations
    clock: Clock
    joining: Any

    def invite(self, *, is_once: bool = False, cluster: str = CLUSTER) -> str:
        return self.invitations.invite(self.running.address, cluster, 3600.0, is_once)[0]


def join_handlers(invitations: Invitations, name: str, secret: str = SECRET) -> JoinHandlers:
    me = types.SimpleNamespace(id=name, addresses=("10.0.0.1:4801",))
    cluster = types.SimpleNamespace(membership=types.SimpleNamespace(me=me), members=list)
    settings = config.load(None, [f"cluster.secret={secret}"], {})
    local = types.SimpleNamespace(run=lambda job, *args: job(*args))
    return JoinHandlers(lambda: settings, None, local, cluster, invitations)


@contextlib.contextmanager
def hosting(folder: Path, secret: str = SECRET) -> Iterator[InvitingNode]:
    node = issue_tls_files(folder / "node", secret)
    (folder / "identity.pem").write_bytes(Path(node.key).read_bytes())
    clock = Clock()
    invitations = Invitations(folder, clock)
    joining = join_handlers(invitations, node.id, secret)
    handlers: dict[str, Callable[[Session, Line], None]] = {
        **dict.fromkeys(wire.VERBS, reached), "JOIN": handlers_of(joining)["JOIN"],
    }
    with running(folder, handlers, node=node, invited=invitations.context) as started:
        yield InvitingNode(started, invitations, clock, joining)


def reached(session: Session, line: Line) -> None:
    session.reply(b"reached")


@pytest.fixture
def host(tmp_path: Path) -> Iterator[InvitingNode]:
    with hosting(tmp_path) as found:
        yield found


def connect_guest(text: str, *, name: str | None = None, files: TlsFiles | None = None) -> Connection:
    """Connect as a guest with a genuine or forged token."""
    authority = certificates.derive_authority(text, certificates.INVITATION)
    context = _context(authority) if files is None else tls.client_context(*files.files)
    return connect(parse_token(text).address, context, 10.0, None, name=name or server_name(authority.id))


def altered(text: str, **fields: Any) -> str:
    """Return a modified token with a valid checksum."""
    return format_token(parse_token(text)._replace(**fields))


# --- what a guest gets -----------------------------------------------------------------------------------

def test_guest_receives_secrets_seeds_and_options(host: InvitingNode) -> None:
    welcome = request_join(parse_token(host.invite()), "b")
    assert welcome.secrets == [SECRET]
    assert welcome.seeds == ["10.0.0.1:4801"]
    assert welcome.options["cluster.replicas"] == 3
    assert set(welcome.options) == set(config.CLUSTER_WIDE)


def test_secrets_are_not_shown_or_logged(host: InvitingNode, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    text = host.invite()
    assert SECRET not in repr(request_join(parse_token(text), "b"))
    assert SECRET not in caplog.text
    assert text not in caplog.text


@pytest.mark.trouble
@pytest.mark.parametrize("name", sorted(set(wire.VERBS) - {"JOIN"}))
def test_a_guest_may_join_and_nothing_else(host: InvitingNode, name: str) -> None:
    verb = wire.VERBS[name]
    words = {"number": "0", "number or -": "-", "CID": "bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq",
             MODE.name: "check", GETBLOCKS.args[0][1].name: "run"}
    length = [] if verb.max_body is None else ["0"]
    line = " ".join([name, *(words.get(kind.name, "x") for _, kind in verb.args), *length])
    with contextlib.closing(connect_guest(host.invite())) as connection:
        connection._stream.send(line.encode() + b"\r\n")
        with pytest.raises(errors.Forbidden):
            wire.parse_reply(connection._stream.read_line(10.0))


def test_members_and_local_users_may_not_join(host: InvitingNode, tmp_path: Path) -> None:
    with contextlib.closing(connect(
        host.running.address, tls.client_context(*issue_tls_files(tmp_path / "m", SECRET).files), 10.0, None
    )) as member, contextlib.closing(host.running.local()) as local:
        for connection in (member, local):
            with pytest.raises(errors.Forbidden, match="for machines that were invited"):
                connection.request("JOIN", wire.VERSION, "x")


def test_guest_certificate_grants_only_join(host: InvitingNode, tmp_path: Path) -> None:
    # Anyone with the token has the CA's key, and can put any name in a certificate.
    text = host.invite()
    for role in ("", "admin"):
        files = issue_tls_files(tmp_path / f"guest{role}", text, role=role, purpose=certificates.INVITATION)
        with contextlib.closing(connect_guest(text, files=files)) as connection:
            with pytest.raises(errors.Forbidden):
                connection.request("PINS")
            assert b"secrets" in connection.request("JOIN", wire.VERSION, "x")


def test_issuer_in_other_case_grants_only_join(host: InvitingNode, tmp_path: Path) -> None:
    # OpenSSL treats both names as equal.
    text = host.invite()
    authority = certificates.derive_authority(text, certificates.INVITATION)
    files = issue_tls_files(tmp_path / "guest", text, purpose=certificates.INVITATION)
    key = certificates.load_key(Path(files.key).read_bytes())
    issuer = x509.Name([
        x509.NameAttribute(name.oid, str(name.value).upper()) for name in authority.certificate.subject
    ])
    now = datetime.datetime.now(datetime.UTC)
    Path(files.cert).write_bytes((
        x509.CertificateBuilder().subject_name(x509.Name([])).issuer_name(issuer).public_key(key.public_key())
        .serial_number(1).not_valid_before(now).not_valid_after(now + datetime.timedelta(days=1))
        .sign(authority.key, None)
    ).public_bytes(Encoding.PEM))
    with contextlib.closing(connect_guest(text, files=files)) as connection:
        for name in ("PINS", "DIGESTS", "STATUS"):
            with pytest.raises(errors.Forbidden):
                connection.request(name)
        assert b"secrets" in connection.request("JOIN", wire.VERSION, "x")


# --- what is refused -------------------------------------------------------------------------------------

def test_a_token_for_one_use_is_refused_the_second_time(host: InvitingNode) -> None:
    token = parse_token(host.invite(is_once=True))
    request_join(token, "b")
    with pytest.raises(errors.Refused, match="has already been used: by b at 127"):
        request_join(token, "c")


def test_token_is_claimed_before_secret_is_sent(host: InvitingNode, monkeypatch: pytest.MonkeyPatch) -> None:
    text = host.invite(is_once=True)
    claimed: list[bool] = []

    def check_claimed(joining: Any) -> dict[str, object]:
        fresh = Invitations(host.invitations._folder.parent, host.clock)
        fresh.load([CLUSTER])
        try:
            fresh.redeem(certificates.derive_authority(text, certificates.INVITATION).id, "somebody after a crash")
        except errors.Refused:
            claimed.append(True)
        raise errors.NoSpace("and here it dies")

    monkeypatch.setattr(JoinHandlers, "join_config", check_claimed)
    with pytest.raises(errors.NoSpace):
        request_join(parse_token(text), "b")
    assert claimed == [True]


def test_reusable_token_expires_by_node_clock(host: InvitingNode) -> None:
    token = parse_token(host.invite())
    request_join(token, "b")
    request_join(token, "c")
    host.clock.time += 3600
    with pytest.raises(errors.Refused, match="does not know this invitation: it has expired"):
        request_join(token, "d")


def test_open_connection_cannot_join_after_expiry(host: InvitingNode) -> None:
    with contextlib.closing(connect_guest(host.invite())) as connection:
        host.clock.time += 3600
        with pytest.raises(errors.Refused, match="has expired"):
            connection.request("JOIN", wire.VERSION, "b")


def test_altered_token_is_refused(host: InvitingNode) -> None:
    text = host.invite()
    later = parse_token(text).expires + 1
    for changed in (altered(text, expires=later), altered(text, secret=bytes(16)), altered(text, cluster="0" * 32)):
        with pytest.raises(errors.Refused, match="does not know this invitation"):
            request_join(parse_token(changed), "b")
    request_join(parse_token(text), "b")


def test_invitation_id_alone_is_refused(host: InvitingNode) -> None:
    text = host.invite()
    id = certificates.derive_authority(text, certificates.INVITATION).id
    other = altered(text, secret=bytes(16))
    with pytest.raises(errors.IdentityRefused, match="certificate that we do not accept"):
        connect_guest(other, name=server_name(id))


def test_server_rejects_certificates_of_other_cas(host: InvitingNode, tmp_path: Path) -> None:
    text = host.invite()
    authority = certificates.derive_authority(text, certificates.INVITATION)
    outsiders = [
        issue_tls_files(tmp_path / "member", SECRET),  # even a member of this cluster
        issue_tls_files(tmp_path / "client", SECRET, role="admin"),
        issue_tls_files(tmp_path / "other", altered(text, secret=bytes(16)), purpose=certificates.INVITATION),
        issue_tls_files(tmp_path / "cluster", text),  # the same text, used as a cluster secret
    ]
    for files in outsiders:
        context = tls.client_context(*files.files)
        context.load_verify_locations(cadata=authority.pem.decode())
        with contextlib.closing(connect(
            host.running.address, context, 10.0, None, name=server_name(authority.id)
        )) as connection, pytest.raises((errors.IdentityRefused, errors.Unreachable)):
            connection.request("JOIN", wire.VERSION, "x")


def test_guest_certificate_without_sni_is_refused(host: InvitingNode) -> None:
    text = host.invite()
    authority = certificates.derive_authority(text, certificates.INVITATION)
    context = _context(authority)
    context.load_verify_locations(cadata=certificates.derive_authority(SECRET).pem.decode())
    for name in (None, "example.com", authority.id, server_name("a" * 31)):
        with contextlib.closing(connect(host.running.address, context, 10.0, None, name=name)) as connection, \
                pytest.raises((errors.IdentityRefused, errors.Unreachable)):
            connection.request("JOIN", wire.VERSION, "x")


def test_guest_cannot_use_another_invitation(host: InvitingNode, tmp_path: Path) -> None:
    one, other = host.invite(), host.invite()
    files = issue_tls_files(tmp_path / "guest", one, purpose=certificates.INVITATION)
    context = tls.client_context(*files.files)
    authority = certificates.derive_authority(other, certificates.INVITATION)
    context.load_verify_locations(cadata=authority.pem.decode())
    with contextlib.closing(connect(
        host.running.address, context, 10.0, None, name=server_name(authority.id)
    )) as connection, pytest.raises((errors.IdentityRefused, errors.Unreachable)):
        connection.request("JOIN", wire.VERSION, "x")


def test_members_connect_while_invitation_is_open(host: InvitingNode, tmp_path: Path) -> None:
    host.invite()
    context = tls.client_context(*issue_tls_files(tmp_path / "m", SECRET).files)
    with contextlib.closing(connect(host.running.address, context, 10.0, host.running.node.id)) as connection:
        assert connection.request("DIGESTS") == b"reached"


# --- impostor nodes --------------------------------------------------------------------------------------

def test_impostor_at_address_is_refused(host: InvitingNode, tmp_path: Path) -> None:
    text = host.invite()
    with hosting(tmp_path / "impostor", "b" * 64) as impostor:
        with pytest.raises(errors.Refused, match="does not know this invitation"):
            request_join(parse_token(text)._replace(address=impostor.running.address), "b")
        with running(tmp_path / "plain", {}) as plain, pytest.raises(errors.IdentityRefused):
            request_join(parse_token(text)._replace(address=plain.address), "b")


def test_token_holder_cannot_impersonate_cluster(tmp_path: Path) -> None:
    with hosting(tmp_path, "b" * 64) as impostor:
        text = impostor.invite(cluster=CLUSTER)
        with pytest.raises(errors.IdentityRefused, match="a different cluster than the invitation"):
            request_join(parse_token(text), "b")


def test_join_during_secret_rotation(host: InvitingNode) -> None:
    token = parse_token(host.invite())
    both = (config.Secret("c" * 64), config.Secret(SECRET))
    rotated = dataclasses.replace(host.joining.config(), secrets=both)
    host.joining.config = lambda: rotated
    assert request_join(token, "b").secrets == ["c" * 64, SECRET]


# --- invalid requests ------------------------------------------------------------------------------------

@pytest.mark.parametrize(("words", "error"), [
    (("p2pfs/2", "b"), errors.ProtocolError), ((wire.VERSION, "b\nc"), errors.UsageError),
    ((wire.VERSION, "b" * 64), errors.UsageError), ((wire.VERSION, "\udcff"), errors.UsageError),
])
def test_invalid_request_does_not_consume_token(
    host: InvitingNode, words: tuple[str, str], error: type[Exception]
) -> None:
    text = host.invite(is_once=True)
    with contextlib.closing(connect_guest(text)) as connection, pytest.raises(error):
        connection.request("JOIN", *words)
    request_join(parse_token(text), "b")


def test_the_right_to_join_is_for_guests_alone() -> None:
    assert [verb.name for verb in wire.VERBS.values() if Right.JOIN in verb.needs] == ["JOIN"]


def test_a_token_of_a_node_that_is_gone_is_unreachable() -> None:
    with pytest.raises(errors.Unreachable):
        request_join(InvitationToken("127.0.0.1:1", "0" * 32, 2_000_000_000, bytes(16)), "b")


def test_the_answer_is_json_with_these_fields(host: InvitingNode) -> None:
    with contextlib.closing(connect_guest(host.invite())) as connection:
        assert sorted(json.loads(connection.request("JOIN", wire.VERSION, "b"))) == [
            "has_auto_https", "has_https", "is_name_taken", "listeners", "options", "secrets", "seeds",
        ]
