"""Tests tokens, browser login and access control on the HTTP gateway of a real node."""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from tests.cluster.http.http_client import http_request


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("http"), 1, gateway__listen="127.0.0.1:0", log__level="debug") as cluster:
        yield cluster[0]


def new_token(node: Node, role: str = "read") -> dict[str, Any]:
    return node.json("token", f"--role={role}")[0]


def read_status(url: str, **headers: str) -> int:
    """Return the status for a path that needs a token. 400 means authenticated, since the path is not a valid CID."""
    return http_request(f"{url}ipfs/nothing", **headers).status


def test_token_works_until_revoked(node: Node) -> None:
    token = node.cli("token", "--role=read", "--expires=10m").stdout.strip()
    url = new_token(node)["url"]
    assert read_status(url) == 401
    assert read_status(url, Authorization=f"Bearer {token}") == 400
    revoked = new_token(node)
    node.cli("forget", "--revoke", revoked["id"])
    assert read_status(url, Authorization=f"Bearer {revoked['token']}") == 401
    for other in (f"Basic {token}", "Basic !", "Bearer", token, "Bearer p2pfs-token-" + 69 * "a"):
        refused = http_request(f"{url}ipfs/nothing", Authorization=other)
        assert (refused.status, refused.headers["WWW-Authenticate"]) == (401, "Bearer")
        assert b"p2pfs-cli token" in refused.body


def test_browser_login_and_logout(node: Node) -> None:
    link = node.cli("web").stdout.strip()
    opened = http_request(link)
    assert (opened.status, opened.headers["Location"]) == (303, "/")
    cookie, *attributes = opened.headers["Set-Cookie"].split("; ")
    assert {"HttpOnly", "SameSite=Strict", "Path=/"} <= set(attributes)
    lasts_s = int(next(one for one in attributes if one.startswith("Max-Age=")).partition("=")[2])
    assert 86000 < lasts_s <= 86400
    url = link.partition("login")[0]
    assert read_status(url, Cookie=cookie) == 400
    assert http_request(f"{url}logout", "POST", Cookie=cookie).status == 403
    left = http_request(f"{url}logout", "POST", Cookie=cookie, Origin=url.rstrip("/"))
    assert left.status == 303
    assert "Max-Age=0" in left.headers["Set-Cookie"]
    assert http_request(f"{url}login?token=nonsense").status == 401
    assert b"<form" in http_request(f"{url}login").body
    assert (
        http_request(f"{url}login", "POST", bytes(5000), Content_Type="application/x-www-form-urlencoded").status == 413
    )
    assert "GET /login" in node.log()
    assert "p2pfs-token-" not in node.log()


@pytest.mark.parametrize("headers", [
    {"Origin": "http://elsewhere.example"}, {"Origin": "null"}, {"Origin": "http://127.0.0.1:1"},
    {"Sec_Fetch_Site": "same-site", "Origin": "OURS"},
])
def test_cross_site_post_is_rejected(node: Node, headers: dict[str, str]) -> None:
    token = new_token(node)
    ours = token["url"].rstrip("/")
    headers = {name: value.replace("OURS", ours) for name, value in headers.items()}
    form = f"token={token['token']}".encode()
    kind = "application/x-www-form-urlencoded"
    assert http_request(f"{ours}/login", "POST", form, Content_Type=kind, **headers).status == 403
    assert http_request(f"{ours}/login", "POST", form, Content_Type=kind, Origin=ours).status == 303


def test_token_cannot_exceed_issuer_rights(node: Node) -> None:
    folder = node.folder / "reader"
    client_id = node.json("grant", "--role=read", "--expires=1h", f"--output={folder}", "reader")[0]["id"]
    with Client(node.address, tls_dir=folder) as reader:
        with pytest.raises(errors.Forbidden, match="fewer rights"):
            reader.token(role="store", expires_s=600)
        token = reader.token(role="read", expires_s=86400)
    with Client(node.control) as local:
        lasting = local.token(role="read", expires_s=86400)
    assert lasting.expires - token.expires > 80000, "it lasts as long as the certificate"
    assert read_status(token.url, Authorization=f"Bearer {token.token}") == 400
    # The token has the client's ID, so revoking the client also revokes its tokens.
    assert token.id == client_id


def test_web_explains_missing_gateway(node: Node, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with Cluster(tmp_path, 1, gateway__listen=f"127.0.0.1:{port}") as cluster:
            done = cluster[0].cli("web", check=False)
            assert done.returncode == errors.Unready.exit_code
            assert "no HTTP gateway" in done.stderr
            assert f"127.0.0.1:{port}: the port is in use" in done.stderr
            assert cluster[0].cli("token", "--role=read").stdout.startswith("p2pfs-token-")


def test_paused_client_releases_buffers_and_resumes(node: Node, tmp_path: Path) -> None:
    data = bytes(range(256)) * 4096 * 24
    (tmp_path / "big.bin").write_bytes(data)
    url, token = new_token(node)["url"], new_token(node)["token"]
    with Client(str(node.control)) as client, socket.socket() as slow:
        cid = client.store(tmp_path / "big.bin").cid
        slow.settimeout(30)
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024 * 1024)
        slow.connect((urlsplit(url).hostname, urlsplit(url).port))
        slow.sendall(f"GET /ipfs/{cid} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
        wait_until(lambda: any(it.kind == "get" and it.bytes for it in client.transfers()), 20, "the node sends")
        wait_until(lambda: not client.status().buffers_in_use, 20, "the node has no buffer for who takes nothing")
        assert [0 < it.bytes < len(data) for it in client.transfers() if it.name == str(cid)] == [True]
        with slow.makefile("rb") as result:
            assert result.read().partition(b"\r\n\r\n")[2] == data
