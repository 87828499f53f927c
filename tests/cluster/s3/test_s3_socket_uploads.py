"""Large uploads, whose body the node reads from the client's own connection."""

import contextlib
import hashlib
import os
import random
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.s3 import S3Client
from p2pfs import errors
from p2pfs.formats.checksums import HASHES
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from tests.cluster.buckets import serving
from tests.cluster.s3.socket_uploader import Uploader, checksum, port_of
from tests.sockets import issue_tls_files

MIB = 2**20
BODY = random.Random(0).randbytes(MIB + 12_345)
LARGE = random.Random(1).randbytes(6 * MIB + 1)
OPTIONS = {"cluster__parity": "2+1", "cluster__replicas": "2", "cluster__write_quorum": "2"}

pytestmark = pytest.mark.trouble


@contextlib.contextmanager
def with_bucket(folder: Path, size: int, **options: str) -> Iterator[Cluster]:
    with serving(folder, size, **options) as cluster:
        assert S3Client([port_of(cluster[0])])("PUT", "/bucket").status == 200
        yield cluster


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with with_bucket(tmp_path_factory.mktemp("socket"), 3, **OPTIONS) as cluster:
        yield cluster[0]
        assert not any("Traceback" in it.log() for it in cluster)


@pytest.fixture
def client(node: Node) -> Iterator[Uploader]:
    with contextlib.closing(Uploader(node)) as client:
        yield client


@pytest.mark.parametrize("name", [*HASHES, "content-md5", "x-amz-content-sha256"])
def test_each_checksum_right_and_wrong(client: Uploader, name: str) -> None:
    def headers(data: bytes) -> dict[str, str]:
        if name in HASHES:
            return {f"x-amz-checksum-{name.lower()}": checksum(name, data)}
        return {name: checksum("MD5", data) if name == "content-md5" else hashlib.sha256(data).hexdigest()}

    code = "XAmzContentSHA256Mismatch" if name == "x-amz-content-sha256" else "BadDigest"
    assert client.request("PUT", name, BODY, headers(BODY[:-1])).outcome == (400, code)
    assert client.request("GET", name).outcome == (404, "NoSuchKey")
    response = client.request("PUT", name, BODY, headers(BODY))
    assert (response.status, response.headers["etag"]) == (200, f'"{hashlib.md5(BODY).hexdigest()}"')
    assert name not in HASHES or all(response.headers[key] == value for key, value in headers(BODY).items())


def test_100_continue_and_requests_directly_after_a_body(node: Node, client: Uploader) -> None:
    client.sock.sendall(client.head("PUT", "first", len(LARGE), {"expect": "100-continue"}))
    assert client.response().status == 100
    wait_until(lambda: client.is_held_by(node), 30, "the node has the connection")
    client.sock.sendall(LARGE + client.head("PUT", "second", len(BODY)) + BODY + client.head("GET", "first"))
    assert [client.response().status, client.response().status, client.response().body] == [200, 200, LARGE]
    assert client.request("GET", "second").body == BODY, "a short request wakes the gateway again"


def test_a_part_that_the_gateway_has_already_received(node: Node, client: Uploader) -> None:
    s3 = S3Client([port_of(node)])
    query = {"partNumber": "1", "uploadId": s3("POST", "/bucket/parts", query={"uploads": ""}).texts("UploadId")[0]}
    client.sock.sendall(client.head("PUT", "parts", 4, query=query) + b"part" + client.head("GET", "none"))
    assert client.response().headers["etag"] == f'"{hashlib.md5(b"part").hexdigest()}"'
    assert client.response().status == 404


def test_a_body_that_ends_early_stores_nothing(node: Node, client: Uploader) -> None:
    client.begin(node, "early", len(LARGE), LARGE[: 3 * MIB + 5])
    client.sock.shutdown(socket.SHUT_WR)
    assert client.response().outcome == (400, "RequestTimeout")
    assert not client.is_held_by(node)
    assert S3Client([port_of(node)])("GET", "/bucket/early").status == 404


def test_stalled_clients_hold_up_no_other_and_can_continue(node: Node, client: Uploader) -> None:
    with contextlib.ExitStack() as stack:
        slow = [stack.enter_context(contextlib.closing(Uploader(node))) for _ in range(6)]
        for number, it in enumerate(slow):
            it.begin(node, f"slow{number}", len(BODY), BODY[:MIB])
        assert client.request("PUT", "fast", LARGE).status == 200
        for at in range(MIB, len(BODY), 1000):
            for it in slow:
                it.sock.sendall(BODY[at : at + 1000])
        assert {it.response().headers["etag"] for it in slow} == {f'"{hashlib.md5(BODY).hexdigest()}"'}


def test_the_body_counts_as_traffic(node: Node, client: Uploader) -> None:
    def received() -> float:
        with NodeClient(str(node.control)) as control:
            lines = [it for it in control.metrics().splitlines() if "received_bytes" in it and '"UPLOAD"' in it]
        return sum(float(it.split()[-1]) for it in lines)

    before = received()
    assert client.request("PUT", "counted", BODY).status == 200
    assert 0 <= received() - before - len(BODY) < 1000


@pytest.mark.parametrize(("folder", "size", "algorithms", "passes", "error"), [
    (True, 4, "MD5", "socket", errors.ProtocolError), (False, 3, "MD5", "socket", errors.ProtocolError),
    (False, 4, "MD4", "socket", errors.ProtocolError), (False, 4, "MD5", "file", errors.Refused),
    (False, 4, "MD5", "nothing", errors.ProtocolError), (False, 5, "MD5", "socket", errors.Interrupted),
])
def test_invalid_records(
    node: Node, folder: bool, size: int, algorithms: str, passes: str, error: type[Exception]
) -> None:
    def store(fds: tuple[int, ...]) -> None:
        with NodeClient(str(node.control)) as control, control.uploads.open_store({}) as out:
            if folder:
                out.record("DIR", b"folder")
            out.record("SOCKET", size, algorithms, body=b"body", fds=fds)
            out.end()

    with socket.socket() as unconnected, open(__file__) as file, pytest.raises(error):
        store({"socket": (unconnected.fileno(),), "file": (file.fileno(),), "nothing": ()}[passes])


def test_the_record_is_refused_over_tls(node: Node, tmp_path: Path) -> None:
    files = issue_tls_files(tmp_path, node.options["cluster.secret"], role="admin").files
    context = tls.client_context(*files)
    with contextlib.closing(connect(node.address, context, 30, None)) as connection:
        response = connection.stream("STORE", body=b"{}")
        connection.send_record("SOCKET", 4, "MD5", body=b"body")
        with pytest.raises(errors.P2pfsError, match="control socket"):
            list(response)


def test_a_full_disk_a_killed_gateway_and_a_stopping_node(tmp_path: Path) -> None:
    with with_bucket(tmp_path, 1, storage__max_size="4MiB") as (node,):
        assert node.process is not None
        with contextlib.closing(Uploader(node)) as client:
            assert client.request("PUT", "full", LARGE * 4).outcome[0] == 507
        with contextlib.closing(Uploader(node)) as client:
            client.begin(node, "killed", len(BODY), BODY[:100])
            children = Path(f"/proc/{node.process.pid}/task").glob("*/children")
            (gateway,) = [int(pid) for path in children for pid in path.read_text().split()]
            os.kill(gateway, signal.SIGKILL)
            assert client.sock.recv(1) == b""
        with contextlib.closing(Uploader(node)) as client:
            assert client.request("GET", "killed").status == client.request("GET", "full").status == 404
            client.begin(node, "drained", len(BODY), BODY[:100])
            node.signal(signal.SIGTERM)
            wait_until(lambda: "stopping" in node.log(), 30, "the node stops")
            client.sock.sendall(BODY[100:])
            assert client.response().status == 200
        assert node.stop() == 0
