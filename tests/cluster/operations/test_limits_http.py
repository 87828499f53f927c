"""Tests that both HTTP ports of a real node serve requests exactly at the limits in docs/internals/LIMITS.md."""

import contextlib
import http.client
import io
import json
import random
import resource
import select
import socket
import ssl
import subprocess
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness.cluster import Cluster, Node, free_port
from devtools.harness.s3 import S3Client, S3Response, send
from p2pfs import Client
from p2pfs.gateway.api.content_routes import MAX_PINS
from p2pfs.gateway.common import file_response
from p2pfs.gateway.files import upload
from p2pfs.gateway.http import parser, server
from p2pfs.gateway.ipfs import html_pages
from p2pfs.gateway.s3 import paging
from p2pfs.gateway.s3.handlers import put_object
from p2pfs.ledger.rows import MAX_KEY_BYTES, MAX_VALUE_BYTES
from p2pfs.net.pacing import receiving
from p2pfs.s3_formats import xml_documents
from p2pfs.s3_formats.access import policies
from tests.cluster.buckets import rows, serving

DATA = random.Random(1).randbytes(300_000)
"""Too large to be sent in one write with the response headers."""


class Port(NamedTuple):
    """The S3 or gateway port, with the request target that returns DATA."""

    number: int
    target: str
    fields: dict[str, str]

    def head(self, *more: str, target: str = "") -> bytes:
        fields = [f"{name}: {value}" for name, value in self.fields.items()]
        return "\r\n".join([f"GET {target or self.target} HTTP/1.1", *fields, *more, "\r\n"]).encode()

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.number), 60)

    def request(self, head: bytes) -> tuple[int, bytes]:
        with self.connect() as sock:
            return exchange(sock, head)


def exchange(sock: socket.socket, request: bytes) -> tuple[int, bytes]:
    sock.sendall(request)
    with http.client.HTTPResponse(sock) as response:
        response.begin()
        return response.status, response.read()


def port_of(node: Node, section: str) -> int:
    return int(node.options[f"{section}.listen"].rpartition(":")[2])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("limits"), gateway__listen=f"127.0.0.1:{free_port()}") as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def s3(node: Node) -> S3Client:
    s3 = S3Client([port_of(node, "s3")])
    assert s3("PUT", "/public", headers={"x-amz-acl": "public-read-write"}).status == 200
    assert s3("PUT", "/public/data", DATA, headers={"x-amz-acl": "public-read"}).status == 200
    return s3


@pytest.fixture(scope="module")
def gateway(node: Node) -> Port:
    fields = {"Host": "x", "Authorization": f"Bearer {node.cli('token', '--role=store').stdout.strip()}"}
    stored = send(port_of(node, "gateway"), "PUT", "/api/v1/files/data", DATA, fields)
    return Port(port_of(node, "gateway"), f"/ipfs/{json.loads(stored.body)['cid']}", fields)


@pytest.fixture(params=["s3", "gateway"])
def port(request: pytest.FixtureRequest, node: Node, s3: S3Client, gateway: Port) -> Port:
    return gateway if request.param == "gateway" else Port(port_of(node, "s3"), "/public/data", {"Host": "x"})


@pytest.mark.parametrize("count", [1050, pytest.param(server.MAX_CONNECTIONS, marks=pytest.mark.slow)])
def test_connections(port: Port, count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count + 500:
        pytest.skip(f"only {hard} files may be open")
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count + 500), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        socks = []
        for number in range(count):
            socks.append(stack.enter_context(port.connect()))
            if number % 500 == 0:  # keeps the listen backlog from overflowing
                assert exchange(socks[-1], port.head()) == (200, DATA)
        assert exchange(socks[-1], port.head("Range: bytes=0-0,5-9"))[0] in (200, 206)
        downloading = socks[:: -(count // 32)]
        for sock in downloading:
            sock.sendall(port.head())
        assert all(exchange(sock, b"") == (200, DATA) for sock in downloading)


def test_the_head_of_a_request(port: Port) -> None:
    for over, status in ((0, 200), (1, 400)):
        fields = [f"X-{number}: y" for number in range(parser.MAX_FIELDS - len(port.fields) + over)]
        assert port.request(port.head(*fields))[0] == status
        padding = "y" * (parser.MAX_HEAD_BYTES - len(port.head("X: ")) + over)
        assert port.request(port.head(f"X: {padding}"))[0] == status
    for over, status in ((0, 200), (1, 414)):
        target = f"{port.target}?x-id=".ljust(parser.MAX_TARGET_BYTES + over, "y")
        assert port.request(port.head(target=target))[0] == status


def test_ranges(gateway: Port) -> None:
    text = ",".join(f"{number}-{number}" for number in range(0, 2 * file_response.MAX_RANGES, 2))
    status, body = gateway.request(gateway.head(f"Range: bytes={text}"))
    assert (status, body.count(b"Content-Range")) == (206, file_response.MAX_RANGES)
    assert gateway.request(gateway.head(f"Range: bytes={text},-1"))[0] == 416


def test_key_metadata_and_document(s3: S3Client) -> None:
    key, meta = "é" * (MAX_KEY_BYTES // 2), "v" * (put_object.MAX_META_BYTES - 1)
    assert s3("PUT", f"/public/{key}", b"x", headers={"x-amz-meta-n": meta}).status == 200
    assert s3("GET", f"/public/{key}").headers["x-amz-meta-n"] == meta
    assert s3("PUT", f"/public/{key}k").status == s3("PUT", "/public/k", headers={"x-amz-meta-nn": meta}).status == 400
    document = f"<Delete><Object><Key>{key}</Key></Object></Delete>".encode()
    assert s3("POST", "/public", document.ljust(xml_documents.MAX_BYTES + 1), {"delete": ""}).status == 400
    assert s3("POST", "/public", document.ljust(xml_documents.MAX_BYTES), {"delete": ""}).texts("Key") == [key]


def test_policy_and_settings(s3: S3Client, node: Node) -> None:
    def put_tags(size: int) -> S3Response:
        values = ["v" * 250] * (size // 250) + ["v" * (size % 250)]
        tags = "".join(f"<Tag><Key>{at:02}</Key><Value>{value}</Value></Tag>" for at, value in enumerate(values))
        return s3("PUT", "/settings", f"<Tagging><TagSet>{tags}</TagSet></Tagging>".encode(), {"tagging": ""})

    s3("PUT", "/settings")
    policy = json.dumps({"Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::settings/KEY"}]})
    for over, is_accepted in ((1, False), (0, True)):
        text = policy.replace("KEY", "k" * (policies.MAX_BYTES - len(policy) + 3 + over)).encode()
        assert (s3("PUT", "/settings", text, {"policy": ""}).status < 300) == is_accepted
    size = 3000
    while (status := put_tags(size).status) < 300:
        size += 100
    assert status == 400 and s3("GET", "/settings", query={"policy": ""}).body == text
    assert MAX_VALUE_BYTES - 200 < max(len(row.value) for row in rows(node, "bucket")) <= MAX_VALUE_BYTES


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_parts_of_an_object(s3: S3Client) -> None:
    """The highest part number. `test_limits_coded.py` completes an upload with all of them."""
    upload = {"uploadId": s3("POST", "/public/parts", query={"uploads": ""}).texts("UploadId")[0]}
    last = xml_documents.MAX_PARTS
    assert s3("PUT", "/public/parts", b"x", {**upload, "partNumber": str(last + 1)}).status == 400
    etag = s3("PUT", "/public/parts", b"x", {**upload, "partNumber": str(last)}).headers["ETag"]

    def complete(numbers: range) -> tuple[int, str]:
        parts = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>" for number in numbers)
        document = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        return s3("POST", "/public/parts", document.encode(), upload).outcome

    assert complete(range(1, last + 1)) == (400, "InvalidPart"), "the document itself is taken"
    assert complete(range(last, last + 1)) == (200, "")


@pytest.mark.slow
def test_pages(s3: S3Client, gateway: Port, node: Node, tmp_path: Path) -> None:
    s3("PUT", "/pages")
    for number in range(paging.MAX_ENTRIES + 1):
        s3("PUT", f"/pages/{number}")
    assert len(s3("GET", "/pages").texts("}Key")) == paging.MAX_ENTRIES
    for number in range(html_pages.ROWS_PER_PAGE):
        (tmp_path / f"entry-{number:04}").touch()
    status, page = gateway.request(gateway.head(target=f"/ipfs/{node.json('store', str(tmp_path))[0]['cid']}/"))
    assert status == 200 and b"entry-0999" in page and b"page=2" not in page
    with Client(str(node.control)) as client:
        for number in range(MAX_PINS):
            client.store(io.BytesIO(b"x"), name=f"pin-{number}")
    assert (
        len(json.loads(gateway.request(gateway.head(target=f"/api/v1/pins?limit={MAX_PINS}"))[1])["pins"]) == MAX_PINS
    )


@pytest.mark.slow
def test_nested_directories_from_a_browser(gateway: Port) -> None:
    path, packed = "d/" * (upload.MAX_DEPTH - 1) + "file", io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.addfile(tarfile.TarInfo(path))
    stored = send(gateway.number, "PUT", "/api/v1/content?path=deep/", packed.getvalue(), gateway.fields)
    assert stored.status < 300, stored.body
    assert gateway.request(gateway.head(target=f"/pins/deep/{path}")) == (200, b"")


def pause(sock: socket.socket, limit_s: float) -> None:
    """Stay idle for most of a timeout, and check that the server keeps the connection open."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    assert not poll.poll(800 * limit_s)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_pauses(node: Node, s3: S3Client, gateway: Port) -> None:
    large = DATA * 100
    assert s3("PUT", "/public/large", large, headers={"x-amz-acl": "public-read"}).status == 200
    assert send(gateway.number, "PUT", "/api/v1/files/large", large, gateway.fields).status == 201

    def paused(port: Port, before: bytes, limit_s: float, after: bytes, body: bytes | None) -> None:
        with port.connect() as sock:
            sock.sendall(before)
            pause(sock, limit_s)
            status, received = exchange(sock, after)
            assert status < 300 and (body is None or received == body)

    public = Port(port_of(node, "s3"), "/public/data", {"Host": "x"})
    cases: list[tuple[Port, bytes, float, bytes, bytes | None]] = []
    for port, folder in ((public, "/public"), (gateway, "/api/v1/files")):
        put = port.head("Content-Length: 2", target=f"{folder}/slow").replace(b"GET", b"PUT", 1)
        cases += [
            (port, b"", server.IDLE_S, port.head(), DATA),
            (port, port.head()[:9], parser.HEAD_S, port.head()[9:], DATA),
            (port, put + b"a", receiving.STALL_S, b"b", None),
            (port, port.head(target=f"{folder}/large"), 2 * receiving.STALL_S, b"", large),
        ]
    with ThreadPoolExecutor(len(cases)) as threads:
        list(threads.map(lambda case: paused(*case), cases))


@pytest.mark.slow
def test_a_late_tls_handshake(tmp_path: Path) -> None:
    cert, key, number = tmp_path / "cert.pem", tmp_path / "key.pem", free_port()
    subprocess.run([
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=x", "-addext", "subjectAltName=DNS:x",
        "-keyout", key, "-out", cert,
    ], check=True, capture_output=True)
    port = Port(number, "/healthz", {"Host": "x"})
    with (
        Cluster(tmp_path, 1, gateway__listen=f"127.0.0.1:{number}", gateway__tls_cert=str(cert),
                gateway__tls_key=str(key)),
        port.connect() as sock,
    ):
        pause(sock, server.HANDSHAKE_S)
        with ssl.create_default_context(cafile=cert).wrap_socket(sock, server_hostname="x") as secure:
            assert exchange(secure, port.head())[0] == 200
