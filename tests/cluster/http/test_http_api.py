"""Tests the HTTP API of a real node, including use with curl and truncated or corrupt bodies."""

import base64
import contextlib
import hashlib
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from devtools.harness.cluster import ROOT, Cluster, wait_until
from p2pfs import Client
from p2pfs.admin.verbs import Audited
from p2pfs.client import Stored
from p2pfs.formats.json_records import decode, encode
from p2pfs.gateway.api.dispatch import ROUTES
from p2pfs.gateway.api.openapi import role_for
from p2pfs.repair.verbs import Scrubbed
from tests.cluster.http.api_client import MIB, Api
from tests.cluster.http.http_client import http_request
from tests.cluster.operations.documented_commands import code_blocks, shell
from tests.doc_pages import cells, section


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("api")
    with Cluster(folder, 1, gateway__listen="127.0.0.1:0") as cluster:
        yield Api(cluster[0])


def test_curl_stores_files_and_streams_and_gets_them_back(api: Api, tmp_path: Path) -> None:
    data = bytes(range(256)) * 4096 * 3
    (tmp_path / "a file.bin").write_bytes(data)
    for args, name in (
        (["-T", str(tmp_path / "a file.bin"), f"{api.url}files/"], "a%20file.bin"),
        (["-T", "-", f"{api.url}files/dir/piped"], "dir/piped"),
        (["-T", "-", "-H", "Expect: 100-continue", f"{api.url}files/asked"], "asked"),
    ):
        code, printed = api.curl(*args, input=data)
        stored = decode(Stored, json.loads(printed))
        assert (code, stored.size, stored.sha256) == (0, len(data), hashlib.sha256(data).hexdigest())
        assert api.curl(f"{api.url}files/{name}", role="read") == (0, data)
        assert api.curl("-r", "100-199", f"{api.url}files/{name}", role="read") == (0, data[100:200])


def test_a_stored_page_does_not_run(api: Api) -> None:
    api.json("PUT", "files/page.html", b"<script>alert(1)</script>", status=201, Content_Type="text/html")
    headers = api.request("GET", "files/page.html").headers
    assert headers["Content-Type"] == "application/octet-stream"
    assert headers["Content-Disposition"].startswith("attachment;")
    assert headers["Content-Security-Policy"].startswith("sandbox;")
    assert headers["X-Content-Type-Options"] == "nosniff"


def test_responses_match_cli(api: Api) -> None:
    api.json("PUT", "files/shown", b"shown", status=201)
    for path, verb in (("stat/shown", "stat"), ("peers", "peers"), ("status", "status")):
        # A busy node's `status` may be degraded and exit with 1.
        mine, theirs = api.json("GET", path), api.node.json(*path.split("/"), check=False)
        assert (mine if isinstance(mine, list) else [mine])[0].keys() == theirs[0].keys(), verb
    explained, lines = api.json("GET", "explain/shown"), api.node.json("explain", "shown")
    assert explained.pop("placements") == lines[:-1]
    assert explained == lines[-1]
    with Client(api.node.control) as client:
        assert api.json("GET", "pins?name=shown")["pins"] == encode(list(client.pins()))[:1]


def test_openapi_document_says_which_parameters_are_required(api: Api) -> None:
    required = {
        (method.upper(), path[1:], parameter["name"])
        for path, operations in api.json("GET", "openapi.json")["paths"].items()
        for method, operation in operations.items() for parameter in operation["parameters"]
        if parameter["in"] == "query" and parameter["required"]
    }
    assert required == {
        ("GET", "metadata", "path"), ("PUT", "metadata", "path"), ("PUT", "tags", "path"),
        ("GET", "content", "path"), ("PUT", "content", "path"), ("GET", "file", "path"), ("GET", "history", "path"),
        ("GET", "placement", "ref"), ("DELETE", "buckets/{bucket}/lifecycle", "id"), ("GET", "find", "pattern"),
    }
    for method, path, name in required:
        response = api.request(method, path.format(bucket="any"))
        assert response.status == 400 and f"the parameter {name} is required" in response.body.decode()


def test_pins_come_page_by_page(api: Api) -> None:
    for number in range(5):
        api.json("PUT", f"files/page{number}", b"%d" % number, status=201)
    seen, after = [], ""
    while after is not None:
        page = api.json("GET", f"pins?limit=2{after and '&after=' + after}")
        assert len(page["pins"]) <= 2
        seen += [pin["name"] for pin in page["pins"]]
        after = page["next"]
    assert seen[:5] == [f"page{number}" for number in (4, 3, 2, 1, 0)]
    assert len(seen) == len(set(seen)) == len(api.names())
    assert api.json("GET", "pins?after=nonsense", status=400)["error"] == "USAGE"


def test_versions_of_a_name_and_what_they_share(api: Api) -> None:
    first = bytes(MIB) + b"a" * MIB + b"b" * MIB
    api.json("PUT", "files/version", first, status=201)
    api.json("PUT", "files/version", first[: 2 * MIB] + b"c" * MIB, status=201)
    new, old = api.json("GET", "versions/version")
    assert (new["shared_blocks"], new["shared_bytes"]) == (2, 2 * MIB)
    assert (old["sha256"], old["shared_blocks"]) == (hashlib.sha256(first).hexdigest(), None)
    assert api.json("GET", "versions/none", status=404)["error"] == "NOT_FOUND"


def test_what_is_removed_can_be_restored(api: Api) -> None:
    api.json("PUT", "files/gone", b"gone", status=201)
    assert [one["name"] for one in api.json("DELETE", "files/gone")] == ["gone"]
    assert api.json("GET", "files/gone", status=404)["error"] == "NOT_FOUND"
    assert [one["name"] for one in api.json("POST", "restore/gone")] == ["gone"]
    assert api.request("GET", "files/gone").body == b"gone"


def test_import_audit_and_scrub(api: Api, tmp_path: Path) -> None:
    cid = api.json("PUT", "files/whole", b"whole", status=201)["cid"]
    api.node.cli("export", "whole", "-o", str(tmp_path / "car"))
    imported = api.json("POST", "import?name=imported", (tmp_path / "car").read_bytes(), status=201)
    assert [(root["cid"], root["name"]) for root in imported["roots"]] == [(cid, "imported")]
    assert api.json("POST", "import", b"no CAR", status=422)["error"] == "MALFORMED"
    decode(Audited, api.json("POST", "audit", status=202))
    decode(Scrubbed, api.json("POST", "scrub", status=202))


def test_invalid_upload_is_not_pinned(api: Api) -> None:
    data, other = b"x" * (2 * MIB), hashlib.sha256(b"other").digest()
    good = hashlib.sha256(data).hexdigest()
    assert api.json("PUT", f"files/checked?sha256={good}", data, status=201)["sha256"] == good
    assert api.json("PUT", f"files/bad?sha256={other.hex()}", data, status=400)["error"] == "CORRUPT"
    digest = f"sha-256=:{base64.b64encode(other).decode()}:"
    assert api.json("PUT", "files/bad", data, status=400, Content_Digest=digest)["error"] == "CORRUPT"
    assert api.json("PUT", "files/bad?sha265=1", data, status=400)["error"] == "USAGE"
    assert api.json("PUT", "files/bad", data, status=400, Content_Type="multipart/form-data; boundary=x")
    assert "bad" not in api.names()


def test_conditional_put(api: Api) -> None:
    first = api.request("PUT", "files/once", b"1", If_None_Match="*")
    assert first.status == 201
    assert api.request("PUT", "files/once", b"2", If_None_Match="*").status == 412
    assert api.request("PUT", "files/once", b"2", If_Match='"other"').status == 412
    assert api.request("PUT", "files/once", b"2", If_Match=first.headers["ETag"]).status == 201
    assert api.request("GET", "files/once").body == b"2"


@pytest.mark.parametrize(("framing", "body"), [
    ("Content-Length: 3000000", b"x" * 2_000_000),
    ("Transfer-Encoding: chunked", b"186a0\r\n" + b"x" * 100_000 + b"\r\n"),
    ("Transfer-Encoding: chunked", b"186a0\r\n" + b"x" * 50_000),
    ("Transfer-Encoding: chunked", b"5\r\nhello\r\nno length\r\n"),
])
@pytest.mark.parametrize("is_reset", [False, True])
def test_a_body_that_ends_early_leaves_no_pin(api: Api, framing: str, body: bytes, is_reset: bool) -> None:
    parts = urlsplit(api.url)
    assert parts.hostname
    assert parts.port
    with socket.create_connection((parts.hostname, parts.port), timeout=30) as sock:
        sock.sendall(
            f"PUT /api/v1/files/half HTTP/1.1\r\nHost: {parts.netloc}\r\n"
            f"Authorization: Bearer {api.tokens['store']}\r\n{framing}\r\n\r\n".encode() + body
        )
        if is_reset:
            wait_until(lambda: api.json("GET", "transfers") or b"no length" in body, 10, "it is a transfer")
        else:
            sock.shutdown(socket.SHUT_WR)
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(12) in (b"HTTP/1.1 400", b"")
    wait_until(lambda: not api.json("GET", "transfers"), 10, "the store has ended")
    assert "half" not in api.names()


def test_a_transfer_is_seen_while_it_runs(api: Api) -> None:
    parts = urlsplit(api.url)
    assert parts.hostname
    assert parts.port
    with socket.create_connection((parts.hostname, parts.port), timeout=30) as sock:
        sock.sendall(
            f"PUT /api/v1/files/slow HTTP/1.1\r\nHost: {parts.netloc}\r\n"
            f"Authorization: Bearer {api.tokens['store']}\r\nContent-Length: 5\r\n\r\nhel".encode()
        )
        row = wait_until(lambda: api.json("GET", "transfers"), 10, "it is a transfer")[0]
        assert (row["kind"], row["name"], row["bytes"]) == ("store", "slow", 0)
        sock.sendall(b"lo")
        assert sock.recv(12) == b"HTTP/1.1 201"
    assert api.json("GET", "transfers") == []


def test_role_permissions(api: Api) -> None:
    for method, path, min_role in (
        ("GET", "status", "read"), ("PUT", "files/role", "store"), ("POST", "restore/none", "store"),
        ("GET", "activity", "read"),
        ("DELETE", "files/none", "admin"), ("POST", "audit", "admin"),
    ):
        roles = ["read", "store", "admin"]
        for role in roles:
            response = api.request(method, path, b"" if method == "PUT" else None, role=role)
            assert (response.status == 403) == (roles.index(role) < roles.index(min_role)), (method, path, role)
        assert http_request(api.url + path, method, b"").status == 401


def test_store_role_cannot_reduce_replicas(api: Api) -> None:
    api.json("PUT", "files/copies?replicas=3", b"copies", status=201)
    assert api.request("PUT", "files/copies?replicas=1", b"copies", role="store").status == 201
    assert api.json("GET", "pins?name=copies")["pins"][0]["replicas"] == 3
    assert api.request("PUT", "files/copies?replicas=1", b"copies").status == 201
    assert api.json("GET", "pins?name=copies")["pins"][0]["replicas"] == 1


def test_errors_are_json(api: Api) -> None:
    for method, path, status in (
        ("GET", "nothing", 404), ("PATCH", "pins", 405), ("GET", "pins?limit=0", 400), ("GET", "pins?limit=1001", 400),
    ):
        assert set(api.json(method, path, status=status)) == {"error", "message"}
    assert json.loads(http_request(f"{api.url}status", Authorization="Basic x").body)["error"] == "IDENTITY"
    assert api.request("OPTIONS", "files/x").headers["Allow"] == "GET, PUT, DELETE, HEAD, OPTIONS"


# --- docs/reference/API.md ---------------------------------------------------------------------------

def test_documented_routes_match_code() -> None:
    documented = {row[0].strip("`"): row[1:] for row in cells(section("API.md", "Requests"))}
    assert documented == {f"{one.method} {one.path}": [role_for(one.required), one.summary] for one in ROUTES}


def test_documented_examples(api: Api, tmp_path: Path) -> None:
    (tmp_path / "movie.mkv").write_bytes(b"movie" * 1000)
    (tmp_path / "photos").mkdir()
    (example,) = code_blocks((ROOT / "docs" / "SCRIPTING.md").read_text().partition("## Work with IPFS")[0], "sh")
    example = example.replace("http://127.0.0.1:4880/api/v1", api.url.rstrip("/")).replace("curl ", "curl -sS --fail ")
    shell(example, tmp_path, P2PFS_NODE=str(api.node.control), PATH=f"{ROOT / 'bin'}:{os.environ['PATH']}")
    assert (tmp_path / "copy.mkv").read_bytes() == (tmp_path / "movie.mkv").read_bytes()
    assert {"movie.mkv", "backup/photos.tar", "new.mkv"} <= api.names()
