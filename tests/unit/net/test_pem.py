"""Every reader of PEM files takes what OpenSSL takes, and names a file that is not PEM."""

import os
import re
import socket
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from devtools.harness.certificates import self_signed
from p2pfs import errors
from p2pfs.access.node_identity import Identity
from p2pfs.client.download.reuse.old_version import copy_ranges
from p2pfs.client.mirror_credentials import read_credentials
from p2pfs.config.oidc import Provider
from p2pfs.gateway.oidc.provider import ProviderClient
from p2pfs.mirror import cluster_link
from p2pfs.net import tls, webhook_client
from p2pfs.net.socket_sink import MAX_UNSENT_BYTES, limit_unsent
from p2pfs.node import certificate_watcher

FORMS: dict[str, Callable[[str], bytes]] = {
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "joined, each with a mark": lambda text: re.sub("(?=-----BEGIN)", "\ufeff", text).encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "a comment in Latin-1": lambda text: f"# Zürich\n{text}".encode("latin-1"),
}


@pytest.mark.trouble
@pytest.mark.parametrize("form", FORMS)
def test_forms(tmp_path: Path, form: str) -> None:
    (tmp_path / "other").mkdir()
    (cert, key), ca = self_signed(tmp_path), tmp_path / "ca.pem"
    ca.write_text(cert.read_text() + self_signed(tmp_path / "other", "other")[0].read_text())
    id = Identity._read_id(str(cert))
    for path in (cert, key, ca):
        path.write_bytes(FORMS[form](path.read_text()))
    (tmp_path / "env").write_text("AWS_ACCESS_KEY_ID=abc\nAWS_SECRET_ACCESS_KEY=12345678\nAWS_CA_BUNDLE=ca.pem\n")
    contexts = [
        tls.client_context_from_dir(str(tmp_path)), tls.server_context(str(ca), str(cert), str(key)),
        webhook_client.tls_context(ca), ProviderClient(Provider("a", ca_file=str(ca)))._tls_context(),
        cluster_link._tls_context(read_credentials(str(tmp_path), "host:1", None)),
        ssl.create_default_context(cadata=read_credentials(str(tmp_path / "env"), "https://host", None)["ca"]),
    ]
    assert [it.cert_store_stats()["x509"] for it in contexts] == [2] * len(contexts)
    contents = certificate_watcher._read([cert, key, ca])
    assert certificate_watcher._check([cert, key, ca], contents) and b"".join(contents).isascii()
    assert Identity._read_id(str(cert)) == id


@pytest.mark.parametrize("name", ["ca.pem", "cert.pem", "key.pem"])
@pytest.mark.parametrize(("encoding", "end"), [("utf-16", "\r\n"), ("utf-8", "\r")])
def test_a_file_that_is_not_pem_is_named(tmp_path: Path, name: str, encoding: str, end: str) -> None:
    (cert, key), ca, wrong = self_signed(tmp_path), tmp_path / "ca.pem", tmp_path / name
    ca.write_text(cert.read_text())
    wrong.write_text(wrong.read_text(), encoding, newline=end)
    with pytest.raises(errors.ConfigError, match=rf"in UTF-8: '{re.escape(str(wrong))}'"):
        tls.server_context(str(ca), str(cert), str(key))
    for read in (lambda: read_credentials(str(tmp_path), "host:1", None), lambda: webhook_client.tls_context(wrong)):
        with pytest.raises(errors.UsageError, match=rf"{name}.*save it as PEM, in UTF-8"):
            read()


def test_a_python_that_was_built_for_an_old_c_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "memfd_create"), (os, "copy_file_range"), (socket, "TCP_NOTSENT_LOWAT")):
        monkeypatch.delattr(module, name, raising=False)
    cert, key = self_signed(tmp_path)
    tls.load_pem(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), cert.read_bytes() + key.read_bytes())
    with cert.open("rb") as old, (tmp_path / "new").open("w+b") as new:
        copy_ranges(old.fileno(), new.fileno(), [(5, 10)])
        assert new.read() == bytes(5) + b"BEGIN"
    with socket.socket() as sock:
        limit_unsent(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, 25) == MAX_UNSENT_BYTES
    sources = [it for name in ("p2pfs", "devtools") for it in (Path(__file__).parents[3] / name).rglob("*.py")]
    pattern = re.compile(r"(os|signal)\.(memfd_create|copy_file_range|pidfd_\w+)\(|socket\.TCP_NOTSENT_LOWAT(?! =)")
    assert {it.name for it in sources if pattern.search(it.read_text())} == {"linux.py"}
