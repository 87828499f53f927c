"""Tests how a peer's kind and rights are derived from any certificate that the CA may have signed."""

import datetime
import math
from pathlib import Path
from typing import cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Use
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import Client, errors
from p2pfs.access.node_identity import Identity
from p2pfs.config import load
from p2pfs.net import certificates, tls
from p2pfs.protocol import rights
from p2pfs.protocol.rights import Right
from tests.sockets import issue_tls_files, running

SECRET = "a"
NOW = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
KEY = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
OTHER = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32))
ID = certificates.node_id_of(certificates.public_bytes(KEY))
OTHER_ID = certificates.node_id_of(certificates.public_bytes(OTHER))


def spki(key: certificates.Key | ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


class FakeTlsSocket:
    """The part of a TLS socket that `identify_peer` uses."""

    context = None

    def __init__(self, der: bytes | None) -> None:
        self._der = der

    def getpeercert(self, binary_form: bool) -> bytes | None:
        assert binary_form
        return self._der

    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", 4640


def certificate(
    names: tuple[str, ...], key: certificates.Key | ec.EllipticCurvePrivateKey = KEY, units: tuple[str, ...] = (),
    now: datetime.datetime = NOW, uses: tuple[x509.ObjectIdentifier, ...] = (),
) -> bytes:
    """Issue a certificate with arbitrary names and units, as anyone who has the CA's key can."""
    authority = certificates.derive_authority(SECRET)
    subject = x509.Name([
        *(x509.NameAttribute(NameOID.COMMON_NAME, name, _validate=False) for name in names),
        *(x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit, _validate=False) for unit in units),
    ])
    builder = (
        x509.CertificateBuilder().subject_name(subject).issuer_name(authority.certificate.subject)
        .public_key(key.public_key()).serial_number(7).not_valid_before(now)
        .not_valid_after(now + datetime.timedelta(days=1))
    )
    if uses:
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.sign(authority.key, None).public_bytes(Encoding.DER)


def peer(der: bytes | None) -> tls.PeerIdentity:
    return tls.identify_peer(cast("tls.ssl.SSLSocket", FakeTlsSocket(der)))._replace(issuer="", expires=math.inf)


def test_ids_are_fixed_for_ever() -> None:
    # By hand: base32 of the first 20 bytes of SHA-256 of 302a300506032b6570032100 and the 32 bytes of the public key.
    assert ID == "ubiig7mfa4cyfthxhffqtceeptbrfs4i"


@pytest.mark.parametrize("names", [(ID,), (OTHER_ID,), ("node1.example.com",), ("local",), ("a", "b"), ()])
def test_a_member_is_known_by_its_key_whatever_its_name(names: tuple[str, ...]) -> None:
    assert peer(certificate(names)) == tls.PeerIdentity(ID, "member", "127.0.0.1:4640", rights.MEMBER_RIGHTS)


def test_a_client_is_no_member_whatever_its_key() -> None:
    for key in (KEY, OTHER, ec.generate_private_key(ec.SECP256R1())):
        assert peer(certificate(("client",), key)) == tls.PeerIdentity(
            certificates.node_id_of(spki(key)), "client", "127.0.0.1:4640", Right.READ
        )


@pytest.mark.parametrize("names", [
    ("client", ID), (ID, "client"), ("client", "client"), ("CLIENT",), ("client ",), (" client",), ("client\0",),
])
def test_client_name_variants_are_not_members(names: tuple[str, ...]) -> None:
    assert peer(certificate(names)).kind == "client"


@pytest.mark.parametrize(("units", "rights"), [
    (("p2pfs-read",), Right.READ),
    (("p2pfs-store",), Right.READ | Right.STORE),
    (("p2pfs-admin",), Right.READ | Right.STORE | Right.ADMINISTER),
    # An organization's own units are ignored, whatever their names.
    (("admin",), Right.READ), (("Engineering", "p2pfs-store"), Right.READ | Right.STORE),
    # Names are compared as in X.520.
    (("P2PFS-Store ",), Right.READ | Right.STORE), (("p2pfs-store\0",), Right.READ | Right.STORE),
    # The least privileged of several roles applies. An unknown one, perhaps of a newer version, allows nothing.
    (("p2pfs-admin", "p2pfs-read"), Right.READ), (("p2pfs-root",), Right(0)), (("p2pfs-",), Right(0)),
    (("p2pfs-admin", "p2pfs-root"), Right(0)), (("p2pfs-admin-2",), Right(0)),
])
def test_a_role_is_a_unit_of_the_subject(units: tuple[str, ...], rights: Right) -> None:
    assert peer(certificate(("client",), units=units)).rights == rights


@given(st.lists(st.sampled_from(["read", "store", "admin", "other", ""]), min_size=1))
def test_extra_role_only_reduces_rights(roles: list[str]) -> None:
    found = rights.for_roles(roles)
    assert all(found in rights.for_roles([role]) for role in roles)
    assert not found & ~rights.ROLES["admin"]


@pytest.mark.parametrize("names", [(ID,), ("alice",), ()])
def test_certificate_with_role_is_a_client(names: tuple[str, ...]) -> None:
    assert peer(certificate(names, units=("p2pfs-admin",))).kind == "client"


@pytest.mark.parametrize(("uses", "kind"), [
    ((), "member"), ((Use.SERVER_AUTH, Use.CLIENT_AUTH), "member"), ((Use.SERVER_AUTH,), "member"),
    ((Use.ANY_EXTENDED_KEY_USAGE,), "member"), ((Use.CLIENT_AUTH,), "client"), ((Use.CODE_SIGNING,), "client"),
])
def test_certificate_without_server_auth_is_a_client(uses: tuple[x509.ObjectIdentifier, ...], kind: str) -> None:
    """A client certificate that was issued without a role must not make its holder a member."""
    identity = peer(certificate(("alice",), uses=uses))
    assert (identity.kind, identity.rights) == (kind, rights.MEMBER_RIGHTS if kind == "member" else Right.READ)


@pytest.mark.parametrize("der", [None, b"", b"no certificate", certificate((ID,))[:-100]])
def test_invalid_certificate_is_refused(der: bytes | None) -> None:
    with pytest.raises(errors.IdentityRefused, match="no certificate"):
        peer(der)


def test_the_id_is_that_of_the_whole_public_key() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    assert peer(certificate((certificates.node_id_of(spki(key)),), key)).kind == "member"


def test_own_certificates_are_parsed(tmp_path: Path) -> None:
    for role in ("", *rights.ROLES):
        files = issue_tls_files(tmp_path / role, role=role)
        der = x509.load_pem_x509_certificate(Path(files.cert).read_bytes()).public_bytes(Encoding.DER)
        assert peer(der)[:2] == (files.id, "client" if role else "member")
        assert peer(der).rights == rights.ROLES.get(role, rights.MEMBER_RIGHTS)


@pytest.mark.parametrize(("names", "units", "is_node"), [
    (("node-a",), (), True), ((), (), True), (("a", "b"), ("Engineering",), True),
    (("client",), (), False), ((" CLIENT",), (), False), (("a", "client"), (), False), (("a",), ("P2PFS-Read",), False),
])
def test_server_with_client_certificate_is_refused(
    tmp_path: Path, names: tuple[str, ...], units: tuple[str, ...], is_node: bool
) -> None:
    """The caller refuses it even though TLS accepts it, since the certificate has no extended key usage."""
    listener = issue_tls_files(tmp_path / "listener", SECRET)
    key = certificates.load_key(Path(listener.key).read_bytes())
    yesterday = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=12)
    cert = x509.load_der_x509_certificate(certificate(names, key, units, yesterday))
    Path(listener.cert).write_bytes(cert.public_bytes(Encoding.PEM))
    issue_tls_files(tmp_path / "alice", SECRET, role="read")
    handlers = {"HELLO": lambda session, line: session.reply(), "METRICS": lambda session, line: session.reply(b"lies")}
    with running(tmp_path, handlers, node=listener) as server, \
            Client(server.address, tls_dir=tmp_path / "alice") as client:
        if is_node:
            assert client.metrics() == "lies"
        else:
            with pytest.raises(errors.IdentityRefused, match="is not a node: it has a client's certificate"):
                client.metrics()


def test_a_node_does_not_start_with_a_clients_certificate(tmp_path: Path) -> None:
    """No peer would accept it as a node. The message says what a node needs."""
    files = issue_tls_files(tmp_path / "alice", SECRET, role="admin").files
    options = [f"cluster.tls_{name}={file}" for name, file in zip(("ca", "cert", "key"), files, strict=True)]
    with pytest.raises(errors.ConfigError, match="is a client's certificate; a node needs one without"):
        Identity(tmp_path, load(None, options, {}))
