"""Uploads over HTTPS, which the gateway decrypts and hashes in threads."""

import contextlib
import hashlib
import os
import random
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Node
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.threads_and_buffers import THREADS
from tests.cluster.buckets import serving
from tests.cluster.s3.socket_uploader import Uploader, checksum

MIB = 2**20
SIZES = (256 * 1024, 3 * MIB + 1)
"""The first is read into memory, and the second is streamed to the node."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("https")
    self_signed(folder, "gateway")
    options = {"gateway__tls_cert": str(folder / "cert.pem"), "gateway__tls_key": str(folder / "key.pem")}
    with serving(folder, **options) as cluster:
        with connect(cluster[0]) as client:
            client.sock.sendall(client.head("PUT", ""))
            assert client.response().status == 200
        yield cluster[0]
        assert "Traceback" not in cluster[0].log()


def connect(node: Node) -> contextlib.closing[Uploader]:
    return contextlib.closing(Uploader(node, ssl.create_default_context(cafile=node.options["gateway.tls_cert"])))


@pytest.mark.parametrize("size", SIZES)
def test_checksums_and_pipelined_requests(node: Node, size: int) -> None:
    body = random.Random(size).randbytes(size)
    with connect(node) as client:
        head = client.head("PUT", "whole", size, {"x-amz-checksum-sha256": checksum("SHA256", body)})
        client.sock.sendall(head + body + client.head("GET", "whole"))
        assert client.response().status == 200
        assert client.response().body == body
        client.sock.sendall(head + body[:-1] + bytes([body[-1] ^ 1]))
        assert client.response().outcome == (400, "BadDigest")
        assert client.request("GET", "whole").body == body


@pytest.mark.parametrize("size", SIZES)
def test_a_wrong_content_md5_leaves_the_old_object(node: Node, size: int) -> None:
    body = random.Random(f"md5 {size}").randbytes(size)
    with connect(node) as client:
        head = client.head("PUT", "md5", size, {"content-md5": checksum("MD5", body)})
        client.sock.sendall(head + body)
        assert client.response().headers["ETag"] == f'"{hashlib.md5(body).hexdigest()}"'
        client.sock.sendall(head + body[:-1] + bytes([body[-1] ^ 1]))
        assert client.response().outcome == (400, "BadDigest")
        assert client.request("GET", "md5").body == body


@pytest.mark.parametrize("size", SIZES)
def test_more_paused_uploads_than_threads(node: Node, size: int) -> None:
    bodies = {f"paused-{number}": random.Random(number).randbytes(size) for number in range(THREADS + 2)}
    with contextlib.ExitStack() as stack, connect(node) as other:
        clients = {key: stack.enter_context(connect(node)) for key in bodies}
        for key, client in clients.items():
            client.sock.sendall(client.head("PUT", key, size, {"content-md5": checksum("MD5", bodies[key])}))
        for start in range(0, 60_000, 20_000):
            for key, client in clients.items():
                client.sock.sendall(bodies[key][start : start + 20_000])
            assert other.request("PUT", "other", bytes(size)).status == 200

        def finish(key: str) -> bytes:
            clients[key].sock.sendall(bodies[key][60_000:])
            assert clients[key].response().status == 200
            return hashlib.sha256(clients[key].request("GET", key).body).digest()

        with ThreadPoolExecutor(len(clients)) as threads:
            assert list(threads.map(finish, bodies)) == [hashlib.sha256(it).digest() for it in bodies.values()]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("ending", [b"", b"\x17\x03\x03\x00\x20" + bytes(32)], ids=["cut off", "damaged record"])
def test_a_broken_upload_stores_nothing(node: Node, size: int, ending: bytes) -> None:
    with connect(node) as client, socket.socket(fileno=os.dup(client.sock.fileno())) as plain:
        client.sock.sendall(client.head("PUT", "broken", size) + bytes(size // 4))
        plain.settimeout(30)
        plain.sendall(ending)
        with contextlib.suppress(OSError):  # the gateway may reset the connection
            plain.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionError):
            while plain.recv(MIB):
                pass
    with connect(node) as client:
        assert client.request("GET", "broken").outcome == (404, "NoSuchKey")


def test_objects_of_one_leaf_are_read_in_batches(node: Node) -> None:
    def check(size: int) -> None:
        body = random.Random(f"leaf {size}").randbytes(size)
        with connect(node) as client:
            client.sock.sendall(client.head("PUT", f"leaf-{size}", size) + body)
            assert client.response().headers["ETag"] == f'"{hashlib.md5(body).hexdigest()}"'
            assert client.request("GET", f"leaf-{size}").body == body
            client.sock.sendall(client.head("GET", f"leaf-{size}", headers={"range": "bytes=7-65535"}))
            assert client.response().body == body[7:65536]

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(check, [size - it for size in (70_000, MIB // 4 + 1, MIB) for it in range(4)]))
    with NodeClient(str(node.control)) as control:
        assert 'p2pfs_requests_total{outcome="OK",verb="READLEAVES"}' in control.metrics()
