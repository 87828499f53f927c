"""Posting to webhooks that misbehave, and to those with TLS."""

import _socket
import contextlib
import datetime
import ipaddress
import itertools
import socket
import ssl
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from devtools.harness.webhook import receiving
from p2pfs import errors
from p2pfs.net.webhook_client import WebhookClient, tls_context
from tests.unit.net.fake_resolver import FakeResolver

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CHUNKED = b"HTTP/1.1 202 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


@contextlib.contextmanager
def answering(*responses: bytes | Iterable[bytes]) -> Iterator[WebhookClient]:
    """Yield a client of a server that gives each connection one response, whole or in pieces, and closes it."""
    def serve() -> None:
        for response in responses:
            with listener.accept()[0] as connection, contextlib.suppress(OSError):
                received = b""
                while not received.endswith(b"{}"):
                    received += connection.recv(4096)
                for piece in [response] if isinstance(response, bytes) else response:
                    connection.sendall(piece)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/secret"
        with contextlib.closing(WebhookClient(url, "secret", None, 30)) as client:
            yield client


@pytest.mark.parametrize("first", [
    OK, b"HTTP/1.1 200 OK\r\nContent-Length: 999999999999\r\n\r\n",
    CHUNKED + b"ffffffffff\r\n" + bytes(70_000), CHUNKED + b"-5\r\nabc", CHUNKED + b"5\r\nab",
], ids=["closed", "long", "chunked", "invalid body", "cut body"])
def test_a_connection_that_cannot_be_reused_is_replaced(first: bytes) -> None:
    with answering(first, OK) as client:
        client.post(b"{}")
        client.post(b"{}")


@pytest.mark.parametrize("statuses", [[102], [103, 100, 102, 102], [199]])
def test_interim_responses_are_skipped(statuses: list[int]) -> None:
    with answering([*(b"HTTP/1.1 %d X\r\nLink: </a>\r\n\r\n" % it for it in statuses), OK]) as client:
        client.post(b"{}")


@pytest.mark.parametrize(("response", "reason"), [
    (b"HTTP/1.1 102 secret\r\n\r\nHTTP/1.1 500 secret\r\n\r\n", "status 500"), (b"HTTP/1.1 102 X\r\n\r\n", "closed"),
    (b"HTTP/1.1 307 secret\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n", "status 307; redirects are not"),
    (b"HTTP/1.1 401 secret\r\nContent-Length: 6\r\n\r\nsecret", "status 401"),
    (b"Bearer secret\r\n", "not valid HTTP"), (b"", "closed"),
])
def test_a_failure_quotes_nothing(response: bytes, reason: str) -> None:
    with answering(response) as client, pytest.raises(errors.Unreachable, match=reason) as raised:
        client.post(b"{}")
    assert "secret" not in str(raised.value)


def test_a_body_that_never_comes_does_not_undo_the_status() -> None:
    accepted = threading.Event()

    def stall() -> Iterator[bytes]:
        yield CHUNKED
        accepted.wait(60)

    with answering(stall()) as client:
        client.post(b"{}")
        accepted.set()


@pytest.mark.parametrize("status", [100, 102])
def test_only_so_much_of_a_response_is_read(status: int) -> None:
    """Data that is always ready would keep the node's other greenlets from running."""
    interim = b"HTTP/1.1 %d Continue\r\n\r\n" % status * 1000
    with answering([*[interim] * 10, OK]) as client, pytest.raises(errors.Unreachable, match="not valid HTTP"):
        client.post(b"{}")
    trailers = itertools.repeat(b"A: b\r\n" * 10_000, 1000)
    with answering(itertools.chain([CHUNKED, b"0\r\n"], trailers)) as client:
        client.post(b"{}")
    assert next(trailers, None)


def test_a_name_that_hangs_is_looked_up_once_and_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_socket, "getaddrinfo", resolver := FakeResolver())
    try:
        for _ in range(3):
            with pytest.raises(errors.Unreachable, match="timed out"):
                WebhookClient("http://webhook.invalid", "", None, 0.01).post(b"{}")
    finally:
        resolver.release()
    assert len(resolver.queried) <= 1


def test_only_the_named_authority_and_host_are_trusted(tmp_path: Path) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=a")
    validity = datetime.datetime(2000, 1, 1), datetime.datetime(2200, 1, 1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity).add_extension(
        x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False
    ).sign(key, hashes.SHA256())
    pem, path = serialization.Encoding.PEM, tmp_path / "server.pem"
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    with receiving(context) as receiver:
        for url, ca_file in ((receiver.url, None), (receiver.url.replace("127.0.0.1", "localhost"), path)):
            with pytest.raises(errors.Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
                WebhookClient(url, "", tls_context(ca_file), 30).post(b"{}")
        with contextlib.closing(WebhookClient(receiver.url, "Basic abc", tls_context(path), 30)) as client:
            client.post(b"{}")
        assert (receiver.messages, receiver.authorization) == ([{}], "Basic abc")
    path.write_text("no certificate")
    with pytest.raises(errors.ConfigError):
        tls_context(path)
