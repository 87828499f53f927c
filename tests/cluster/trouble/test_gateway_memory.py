"""The gateway's memory under many large requests at once, and what a process does when it has run out of memory."""

import collections
import contextlib
import http.client
import resource
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.all_verbs import send_raw
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.processes import MIB, peak_mib, process_tree, reset_peak
from devtools.harness.s3 import S3Client, S3Response, make_key
from p2pfs import errors
from p2pfs.gateway.s3.handlers.multipart import MIN_PART_BYTES
from p2pfs.gateway.s3.paging import MAX_BUCKETS, MAX_ENTRIES
from p2pfs.s3_formats.xml_documents import MAX_BYTES, MAX_PARTS
from tests.cluster import buckets
from tests.cluster.http.http_client import connect_slowly
from tests.cluster.operations.many_parts import upload_with_parts, write_rows

pytestmark = pytest.mark.slow

MOST_MIB = 300
"""For the node and its gateway together, on a machine of 512 MiB."""


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    cluster = Cluster(tmp_path, 1, s3__listen=f"127.0.0.1:{free_port()}", s3__processes="1")
    if getattr(request, "param", "") == "logging":
        cluster[0].options["log.access"] = str(tmp_path / "access.log")
    cluster[0].is_warm = False
    with cluster:
        make_key(cluster[0].control)
        yield cluster[0]


@pytest.fixture
def s3(node: Node) -> S3Client:
    s3 = S3Client([int(node.options["s3.listen"].rpartition(":")[2])], timeout_s=300)
    assert s3("PUT", "/bkt").status == 200
    return s3


def processes(node: Node) -> list[int]:
    """Return the IDs of the node and its gateway."""
    assert node.process is not None
    return process_tree(node.process.pid)


def assert_bounded(node: Node, count: int, request: Callable[[int], S3Response], status: int = 200) -> None:
    """Send the requests at once. `pytest -s` shows the figures."""
    reset_peak((pids := processes(node))[0])
    with ThreadPoolExecutor(count) as threads:
        outcomes = collections.Counter(threads.map(lambda it: request(it).outcome, range(count)))
    total_mib, gateway_mib = map(peak_mib, pids)
    print(f"\ngateway {gateway_mib:.0f} MiB, with its node {total_mib:.0f} MiB, {dict(outcomes)}")
    assert total_mib < MOST_MIB
    assert {it[0] for it in outcomes.keys() - {(503, "SlowDown")}} == {status}


def test_listings_of_buckets(node: Node, s3: S3Client) -> None:
    (row,) = buckets.rows(node, "bucket")
    write_rows(node, [(row.row_key._replace(key=f"bucket-{it}"), row.value) for it in range(MAX_BUCKETS - 1)], 1000)
    assert len(s3("GET", "/").texts("}Name")) == MAX_BUCKETS
    assert_bounded(node, 100, lambda _: s3("GET", "/"))


def test_listings_of_objects(node: Node, s3: S3Client) -> None:
    assert s3("PUT", "/bkt/first", b"x", headers={"x-amz-meta-n": "v" * 2000}).status == 200
    (row,) = buckets.rows(node, "object", "bkt")
    write_rows(node, [(row.row_key._replace(key=f"{it:0500}"), row.value) for it in range(MAX_ENTRIES)], 50)
    assert_bounded(node, 200, lambda it: s3("GET", "/bkt", query={"versions": ""} if it % 2 else {}))


@pytest.mark.parametrize("listed", [MAX_PARTS, 2])
def test_completions(node: Node, s3: S3Client, listed: int) -> None:
    upload = upload_with_parts(node, s3, "/bkt/large", [MIN_PART_BYTES] * MAX_PARTS)
    parts = upload.document.split(b"</Part>")
    upload = upload._replace(document=b"</Part>".join([*parts[: listed - 1], *parts[-2:]]))
    # Each fails only at its commit, so that one upload serves them all.
    assert_bounded(node, 60, lambda _: upload.complete(s3, {"If-Match": '"other"'}), 404)


def test_documents_of_many_elements(node: Node, s3: S3Client) -> None:
    document = b"<Delete>" + b"<Object/>" * (MAX_BYTES // 9 - 2) + b"</Delete>"
    assert_bounded(node, 40, lambda _: s3("POST", "/bkt", document, {"delete": ""}), 400)


def send_slowly(
    s3: S3Client, method: str, query: dict[str, str], start: bytes = b"", is_whole: bool = False
) -> http.client.HTTPConnection:
    """Send a request with only the start of its body, and read no response."""
    port, target = s3.signed_url(method, "/bkt", query=query)
    connection = connect_slowly(port)
    connection.request(method, target, start, {} if is_whole else {"Content-Length": str(2 * len(start))})
    return connection


def test_slow_clients_hold_no_turn_and_little_memory(node: Node, s3: S3Client) -> None:
    assert s3("PUT", "/bkt/first", b"x").status == 200
    (row,) = buckets.rows(node, "object", "bkt")
    write_rows(node, [(row.row_key._replace(key=f"{it:04}".ljust(1024, "&")), row.value) for it in range(1000)], 50)
    reset_peak((pids := processes(node))[0])
    with contextlib.ExitStack() as stack:
        senders = [send_slowly(s3, "POST", {"delete": ""}, b" " * size) for size in [5000, 50_000, 200_000] * 20]
        readers = [send_slowly(s3, "GET", {}) for _ in range(100)]
        for connection in (*senders, *readers):
            stack.callback(connection.close)
        assert all(it.sock.recv(12, socket.MSG_PEEK) in (b"HTTP/1.1 200", b"HTTP/1.1 503") for it in readers)
        assert s3("GET", "/bkt").status == 200
        for size in (5000, 200_000):
            document = b"<Delete><Object><Key>first</Key></Object></Delete>".ljust(size)
            assert s3("POST", "/bkt", document, {"delete": ""}).status == 200
        assert peak_mib(pids[0]) < MOST_MIB


@pytest.mark.parametrize("node", ["logging"], indirect=True)
def test_the_access_log_keeps_no_document_for_a_slow_client(node: Node, s3: S3Client) -> None:
    objects = "".join(f"<Object><Key>{it:>>1000}</Key></Object>" for it in range(1000))
    document = f"<Delete>{objects}</Delete>".encode().ljust(MAX_BYTES)
    with contextlib.ExitStack() as stack:
        for _ in range(50):
            stack.callback((reader := send_slowly(s3, "POST", {"delete": ""}, document, is_whole=True)).close)
            assert reader.sock.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 200"
        assert peak_mib(processes(node)[0]) < MOST_MIB


def deny_more_memory(pid: int) -> None:
    size = int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()
    resource.prlimit(pid, resource.RLIMIT_AS, (size + 2 * MIB, size + 2 * MIB))


def test_a_gateway_without_memory_is_replaced(node: Node, s3: S3Client) -> None:
    assert s3("POST", "/bkt", b"<Delete/>".ljust(MIB), {"delete": ""}).status == 400  # this starts its threads
    deny_more_memory(gateway := processes(node)[1])
    with contextlib.suppress(OSError, http.client.HTTPException):
        s3("POST", "/bkt", b"<Delete>" + b"<Object/>" * 140_000 + b"</Delete>", {"delete": ""})
    wait_until(lambda: gateway not in processes(node), 10, "it has exited")
    assert s3("GET", "/bkt").status == 200 and "out of memory" in node.log()


def test_a_node_without_memory_exits(node: Node) -> None:
    assert node.process is not None
    with buckets.Gateway(str(node.control)) as gateway:
        gateway.ledger.stamp_ms()
        deny_more_memory(node.process.pid)
        with pytest.raises(errors.P2pfsError):
            send_raw(gateway, "CHANGE", body={"rows": [[]] * 300_000})
    assert node.process.wait(10) == 1 and "out of memory" in node.log()
