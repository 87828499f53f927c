"""Paused clients at every entrance hold no buffer, stop nobody, and are served to the end."""

import base64
import contextlib
import hashlib
import io
import itertools
import os
import random
import re
import resource
import signal
import socket
import ssl
import tarfile
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.processes import process_tree
from devtools.harness.s3 import S3Client, make_key
from devtools.harness.slow_clients import Transfer, slow_relay, trickling
from p2pfs import Client
from p2pfs.base.fair_share import FACTOR
from p2pfs.config import Config
from p2pfs.gateway.http.server import MAX_REQUESTS
from p2pfs.net.server import control_slots

MIB = 2**20
EACH = 3
"""Transfers of each kind. The node has two buffers for clients, and each process 8 MiB for its spool."""
MARK = b"plaintext of an encrypted object"
DATA = random.Random(1).randbytes(5 * MIB)
SECRET = (MARK + DATA[:992]) * 5 * 1024
SSE = {"x-amz-server-side-encryption": "AES256"}
KEY = bytes(range(32))
SSE_C = {
    "x-amz-server-side-encryption-customer-algorithm": "AES256",
    "x-amz-server-side-encryption-customer-key": base64.b64encode(KEY).decode(),
    "x-amz-server-side-encryption-customer-key-md5": base64.b64encode(hashlib.md5(KEY).digest()).decode(),
}
LISTENERS = "s3.listen", "gateway.listen", "s3.website_listen"
WEBSITE = b"<WebsiteConfiguration><IndexDocument><Suffix>index</Suffix></IndexDocument></WebsiteConfiguration>"


class Site:
    def __init__(self, cluster: Cluster, tls: ssl.SSLContext | None, stack: contextlib.ExitStack) -> None:
        self.cluster, self.node, self.tls, self._stack = cluster, cluster[0], tls, stack
        self.s3_port, self.http_port, self.web_port = (int(self.node.options[it].split(":")[1]) for it in LISTENERS)
        make_key(self.node.control)
        self.client = stack.enter_context(Client(self.node.control))
        self.token = {"Authorization": f"Bearer {self.node.cli('token', '--role=store').stdout.strip()}"}
        self.s3("PUT", "/bucket", b"", {"x-amz-acl": "public-read"}).finish()
        self.s3("PUT", "/bucket", WEBSITE, query="website").finish()
        self.s3("PUT", "/bucket/data", DATA, {"x-amz-acl": "public-read"}).finish()
        self.s3("PUT", "/bucket/secret", SECRET, SSE).finish()
        self.cid = self.client.store(io.BytesIO(DATA), name="data").cid

    def start(self, port, method, target, headers, content, source="127.0.0.1") -> Transfer:
        transfer = Transfer(port, method, target, headers, content, self.tls, source)
        return self._stack.enter_context(contextlib.closing(transfer))

    def s3(self, method, path, content, headers: Mapping[str, str] = {}, query="", source="127.0.0.1"):
        signed = S3Client([]).sign(self.s3_port, method, path, query={query: ""} if query else {}, headers=headers)
        return self.start(self.s3_port, method, f"{path}?{query}", signed, content, source)

    def http(self, method, target, content) -> Transfer:
        return self.start(self.http_port, method, target, self.token, content)

    def read(self, ref: str) -> bytes:
        return b"".join(self.client.read(ref))

    def spooled(self) -> list[bytes]:
        """Return the content of the files without a name that the node and its gateways have in `temp`."""
        files = []
        for path in (it for pid in process_tree(self.node.process.pid) for it in Path(f"/proc/{pid}/fd").iterdir()):
            with contextlib.suppress(FileNotFoundError):
                if (target := os.readlink(path)).endswith("(deleted)") and "/temp/" in target:
                    files.append(path.read_bytes())
        return files

    def check_others_are_served(self) -> None:
        wait_until(lambda: self.client.status().buffers_in_use == 0, 60, "no buffer is in use")
        fresh = random.randbytes(3 * MIB)
        for content in (b"", fresh[:200_000], fresh):
            self.s3("PUT", "/bucket/fast", content).finish()
            self.s3("GET", "/bucket/fast", content).finish()


@pytest.fixture(scope="module", params=["http", "https"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, tls = tmp_path_factory.mktemp("slow"), None
    cluster = Cluster(folder, 3, cluster__parity="2+1", node__buffers="16MiB", s3__website_domains="sites.test")
    cluster[0].options |= {it: f"127.0.0.1:{free_port()}" for it in LISTENERS}
    if request.param == "https":
        cert, key = self_signed(folder)
        cluster[0].options |= {"gateway.tls_cert": str(cert), "gateway.tls_key": str(key)}
        tls = ssl.create_default_context(cafile=cert)
    with cluster, contextlib.ExitStack() as stack:
        yield Site(cluster, tls, stack)
        assert "Traceback" not in cluster[0].log()


def tar_of(data: bytes) -> bytes:
    packed, entry = io.BytesIO(), tarfile.TarInfo("file")
    entry.size = len(data)
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def car_of(client: Client, ref: str) -> bytes:
    client.export_car(ref, car := io.BytesIO())
    return car.getvalue()


def test_paused_uploads(site: Site) -> None:
    uploads, stored, car = [], {}, car_of(site.client, "data")
    for number in range(EACH):
        data, secret = random.randbytes(4 * MIB + 1), SECRET[: 4 * MIB + number]
        chunked = b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data)
        framing = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "content-encoding": "aws-chunked"}
        framing["x-amz-decoded-content-length"] = str(len(data))
        uploads += [
            site.s3("PUT", f"/bucket/plain{number}", data[1:]), site.s3("PUT", f"/bucket/sse{number}", secret, SSE),
            site.s3("PUT", f"/bucket/chunked{number}", chunked, framing),
            site.s3("PUT", f"/bucket/ssec{number}", secret, SSE_C),
            site.http("PUT", f"/api/v1/files/cdc{number}?chunker=fastcdc-256KiB", data),
            site.http("PUT", f"/api/v1/content?path=tar{number}/", tar_of(data[2:])),
            site.http("POST", f"/api/v1/import?name=car{number}", car),
        ]
        stored |= {
            f"s3://bucket/plain{number}": data[1:], f"s3://bucket/sse{number}": secret, f"car{number}": DATA,
            f"s3://bucket/chunked{number}": data, f"cdc{number}": data, f"tar{number}/file": data[2:],
        }
    leaves = [site.s3("PUT", f"/bucket/leaf{number}", SECRET[: MIB - 1000], SSE) for number in range(20)]
    for transfer in leaves:
        transfer.move(MIB - 2000)
    for _ in range(2):  # after the first leaf, and within a stripe
        for transfer in uploads:
            transfer.move(MIB * 7 // 4)
        site.check_others_are_served()
        files = site.spooled()
        assert files and not any(MARK in it for it in files)
    for transfer in (*uploads, *leaves):
        transfer.finish()
    assert [ref for ref, content in stored.items() if site.read(ref) != content] == []
    assert site.read("s3://bucket/leaf0") == SECRET[: MIB - 1000]
    site.s3("GET", "/bucket/ssec0", SECRET[: 4 * MIB], SSE_C).finish()
    assert site.node.json("explain", "s3://bucket/plain0")[-1]["coding"].startswith("2+1,b")
    wait_until(lambda: not site.spooled(), 60, "the spool is empty")


@pytest.mark.parametrize("end", [Transfer.finish, Transfer.close])
def test_paused_downloads(site: Site, end) -> None:
    archives = {}
    for kind in ("car", "tar"):
        archives[kind] = site.http("GET", f"/ipfs/{site.cid}?format={kind}", b"").response().read()
    share, downloads = site.client.share("data").path, []
    for _ in range(EACH):
        downloads += [
            site.s3("GET", "/bucket/data", DATA), site.s3("GET", "/bucket/secret", SECRET),
            site.s3("GET", "/bucket/data", DATA[1000 : 3 * MIB], {"range": f"bytes=1000-{3 * MIB - 1}"}),
            site.http("GET", "/api/v1/files/data", DATA), site.http("GET", f"/ipfs/{site.cid}", DATA),
            *(site.http("GET", f"/ipfs/{site.cid}?format={kind}", content) for kind, content in archives.items()),
            site.start(site.http_port, "GET", share, {}, DATA),
            site.start(site.web_port, "GET", "/data", {"host": "bucket.sites.test"}, DATA),
        ]
    for size in (1, MIB + 12345):
        for transfer in downloads:
            transfer.move(size)
        site.check_others_are_served()
        files = site.spooled()
        assert not any(MARK in it for it in files)
        # Sockets grow with use. Later they may take so much of each leaf that the rests fit into memory.
        assert files or size > 1
    for transfer in downloads:
        end(transfer)
    wait_until(lambda: not site.spooled() and not site.client.transfers(), 60, "nothing is left of them")


class PausingFile(io.BytesIO):
    """Stops reading or writing at 1.5 MiB, until it is resumed."""

    def __init__(self, data: bytes, paused: threading.Semaphore, resumed: threading.Event) -> None:
        super().__init__(data)
        self._paused, self._resumed = paused, resumed

    def _pause(self) -> None:
        if self.tell() >= MIB * 3 // 2 and not self._resumed.is_set():
            self._paused.release()
            assert self._resumed.wait(120)

    def read(self, size=-1):
        self._pause()
        return super().read(min(size, MIB // 2))

    def readinto(self, view):
        self._pause()
        return super().readinto(memoryview(view)[: MIB // 2])

    def write(self, data):
        self._pause()
        return super().write(data)


def test_paused_clients_of_the_wire_protocol(site: Site) -> None:
    node, paused, resumed = site.node, threading.Semaphore(0), threading.Event()
    node.cli("grant", "--role=store", f"--output={node.folder / 'tls'}", "remote")
    large = random.randbytes(24 * MIB)  # more than the sockets take
    car = car_of(site.client, str(site.client.store(io.BytesIO(large), name="large").cid))
    with Client(node.address, tls_dir=node.folder / "tls") if site.tls else Client(node.control) as client, \
            ThreadPoolExecutor(4 * EACH) as threads:
        def read(out: PausingFile) -> bool:
            for chunk in client.read("large", 1):
                out.write(chunk)
            return out.getvalue() == large[1:]

        jobs = [
            (DATA, lambda file: client.store(file, name="again").cid == site.cid),
            (car, lambda file: client.import_car(file).blocks == 25), (b"", read),
            (b"", lambda out: client.export_car("large", out) == 25 and out.getvalue() == car),
        ] * EACH
        results = [threads.submit(job, PausingFile(data, paused, resumed)) for data, job in jobs]
        try:
            assert all(paused.acquire(timeout=60) for _ in jobs)
            site.check_others_are_served()
        finally:
            resumed.set()
        assert [it.result() for it in results] == [True] * len(jobs)


def test_without_a_spool_downloads_go_on_and_uploads_are_told_to_slow_down(site: Site) -> None:
    def set_spool(size: str) -> None:
        site.node.stop()
        site.node.options["node.spool"] = size
        site.node.start()
        site.cluster.wait_alive()

    set_spool("0")
    try:
        downloads = [site.s3("GET", "/bucket/secret", SECRET) for _ in range(20)]
        uploads = [site.s3("PUT", f"/bucket/lost{number}", DATA[: 2 * MIB]) for number in range(20)]
        leaf, raw = site.client.store(io.BytesIO(DATA[:MIB])).cid, socket.socket(socket.AF_UNIX)
        raw.connect(str(site.node.control))
        raw.sendall(f"BLOCK {leaf}\n".encode())
        for transfer in (*downloads, *uploads):
            transfer.move(MIB - 1000)
        site.check_others_are_served()
        assert not site.spooled()
        with raw, raw.makefile("rb") as reply:
            assert (reply.readline(), reply.read(MIB) == DATA[:MIB]) == (b"OK %d\r\n" % MIB, True)
        for transfer in downloads:
            transfer.finish()
        outcomes = set()
        for number, transfer in enumerate(uploads):
            transfer.move(2 * MIB)
            response = transfer.response()
            outcomes.add((response.status, b"<Code>SlowDown<" in response.read()))
            assert response.status != 200 or site.read(f"s3://bucket/lost{number}") == DATA[: 2 * MIB]
        assert outcomes == {(200, False), (503, True)}
        assert re.search(r"^p2pfs_spool_losses_total [1-9]", site.client.metrics(), re.MULTILINE)
    finally:
        set_spool("8GiB")


def test_an_address_locks_nobody_out_if_the_node_may_open_few_files(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, s3__website_domains="sites.test")
    cluster[0].options |= {it: f"127.0.0.1:{free_port()}" for it in LISTENERS}
    cluster[0].prefix = ["prlimit", "--nofile=1600"]  # enough for 144 control connections
    with cluster, contextlib.ExitStack() as stack:
        site, statuses = Site(cluster, None, stack), set()
        for _ in range(150):
            statuses.add(site.s3("GET", "/bucket/data", DATA, source="127.0.0.2").response().status)
        assert statuses == {200, 503}
        site.check_others_are_served()


def test_a_long_queue_for_buffers_turns_new_requests_away(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, cluster__parity="2+1", node__buffers="16MiB", s3__website_domains="sites.test")
    cluster[0].options |= {it: f"127.0.0.1:{free_port()}" for it in LISTENERS} | {"gateway.anonymous": "read"}
    with cluster, contextlib.ExitStack() as stack:
        site = Site(cluster, None, stack)
        site.token = {}  # it could not be checked without a majority
        for peer in cluster.nodes[1:]:
            peer.signal(signal.SIGSTOP)  # so that each read keeps its buffer for seconds
        for number in range(100):
            raw = stack.enter_context(socket.socket(socket.AF_UNIX))
            raw.connect(str(site.node.control))
            raw.sendall(f"READ {site.cid} {number % 5 * MIB} 1\n".encode())

        def is_overloaded() -> bool:  # RESOLVE does not join the queue
            with socket.socket(socket.AF_UNIX) as probe:
                probe.connect(str(site.node.control))
                probe.sendall(f"RESOLVE {site.cid}\n".encode())
                return b"BUSY" in probe.recv(100)

        wait_until(is_overloaded, 60, "the node is overloaded")
        response = site.http("GET", f"/ipfs/{site.cid}", DATA).response()  # S3 lacks its Raft leader now
        assert (response.status, b"overloaded" in response.read()) == (503, True)
        assert site.client.status().buffers_in_use


@pytest.mark.slow
def test_transfers_at_the_minimum_rate_are_not_cut(site: Site) -> None:
    node, seconds = site.node, 100
    small, tls_dir = DATA[: 1000 * seconds], node.folder / "steady"
    node.cli("grant", "--role=store", f"--output={tls_dir}", "steady")
    cid = site.client.store(io.BytesIO(small), name="small").cid
    transfers = [
        site.s3("GET", "/bucket/data", DATA), site.http("GET", f"/ipfs/{site.cid}", DATA),
        site.s3("PUT", "/bucket/steady", DATA), site.s3("PUT", "/bucket/steady-sse", SECRET, SSE),
        site.http("PUT", "/api/v1/files/steady", DATA),
    ]
    with trickling(transfers, 1000), slow_relay(node.address, 1000) as address, ThreadPoolExecutor() as threads, \
            Client(address, tls_dir=tls_dir) as remote:
        stored = threads.submit(remote.store, io.BytesIO(small), name="remote")
        read = threads.submit(lambda: b"".join(remote.read("small")))
        time.sleep(seconds)
        assert (stored.result().cid, read.result()) == (cid, small)
    for transfer in transfers:
        transfer.finish()
    assert [site.read(it) for it in ("s3://bucket/steady", "s3://bucket/steady-sse", "steady")] == [DATA, SECRET, DATA]


@pytest.mark.slow
def test_an_address_at_its_share_of_requests_is_told_to_slow_down(site: Site) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    def start(source: str) -> Transfer:
        transfer = site.s3("PUT", "/bucket/tiny", bytes(100), {"expect": "100-continue"}, source=source)
        transfer.move(1)
        return transfer

    limit = min(MAX_REQUESTS, control_slots(Config().node.max_connections) // len(LISTENERS))
    share = next(held for held in itertools.count() if held >= FACTOR * (limit - held))
    admitted = []
    for number in range(1, share + 1):
        admitted.append(start("127.0.0.2"))
        for transfer in admitted if number % 400 == 0 else ():  # or the first would stall before the last has begun
            transfer.move(1)
    site.check_others_are_served()
    refused = start("127.0.0.2").response()
    assert (refused.status, refused.headers["Retry-After"], b"SlowDown" in refused.read()) == (503, "1", True)
    for transfer in admitted:
        transfer.move(100)
    for transfer in admitted:
        transfer.finish()
