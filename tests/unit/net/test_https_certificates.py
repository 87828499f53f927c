"""What OpenSSL makes of the certificates of `auto_https`."""

import contextlib
import ssl
import time

import pytest
from cryptography import x509

from p2pfs.net import certificates, https_certificates
from p2pfs.net.https_certificates import PERIOD_S, Scope, authorities_pem, server_pem
from p2pfs.net.tls import load_pem

ROOT, NOW = b"r" * 32, int(time.time() // PERIOD_S)


def connect(pem: str, trusted: str, host: str) -> None:
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cadata=trusted)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    load_pem(server, pem.encode())
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
    for end in ends:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    ends[0].do_handshake()


def test_a_certificate_outlasts_its_renewal_by_one_period() -> None:
    trusted = authorities_pem([ROOT], [Scope()])
    for period in (NOW - 1, NOW):
        connect(server_pem(ROOT, Scope(), ("10.0.0.1", "2001:db8::1"), period), trusted, "2001:db8::1")
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        connect(server_pem(ROOT, Scope(), ("10.0.0.1",), NOW - 2), trusted, "10.0.0.1")


def test_every_process_derives_the_same_bytes() -> None:
    before = server_pem(ROOT, Scope(), (), NOW)
    for function in (server_pem, https_certificates._authority):
        function.cache_clear()
    assert server_pem(ROOT, Scope(), (), NOW) == before != server_pem(b"s" * 32, Scope(), (), NOW)


@pytest.mark.parametrize(("scope", "host", "is_accepted"), [
    (Scope(), "localhost", True), (Scope(), "10.9.8.7", True), (Scope(), "bank.example", False),
    (Scope("dev"), "dev", True), (Scope("dev"), "web.dev", False), (Scope("dev"), "10.9.8.7", False),
    (Scope("s3.example", True), "a.s3.example", True), (Scope("s3.example", True), "bank.example", False),
])
def test_an_authority_vouches_only_for_its_scope(monkeypatch, scope: Scope, host: str, is_accepted: bool) -> None:
    is_address = host[0].isdigit()
    monkeypatch.setattr(Scope, "host_names", [] if is_address else [host])
    pem = server_pem.__wrapped__(ROOT, scope, (host,) * is_address, NOW)
    with contextlib.nullcontext() if is_accepted else pytest.raises(ssl.SSLCertVerificationError, match="subtree"):
        connect(pem, authorities_pem([ROOT], [scope]), host)


def test_members_do_not_trust_it() -> None:
    cluster = certificates.derive_authority("s" * 40)
    pem = server_pem(certificates.derive_key(cluster, https_certificates.KEY_CONTEXT), Scope(), (), NOW)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(pem, cluster.pem.decode(), "localhost")


def test_the_longest_host_name_fits() -> None:
    scope = Scope(".".join(["a" * 61] * 4))
    assert x509.load_pem_x509_certificate(server_pem(ROOT, scope, (), NOW).encode())
