"""Several processes on the S3 port share the load, and look like one to clients and to monitoring."""

import contextlib
import http.client
import json
import os
import re
import signal
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.processes import process_tree
from devtools.harness.s3 import S3Client, make_key
from p2pfs import Client

DENIAL = json.dumps({"Version": "2012-10-17", "Statement": [
    {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::bucket/*"},
]}).encode()


class Site:
    def __init__(self, cluster: Cluster, port: int, stack: contextlib.ExitStack) -> None:
        self.node, self.port, self.s3, self._stack = cluster[0], port, S3Client([port]), stack
        make_key(self.node.control)
        assert (self.s3("PUT", "/bucket").status, self.s3("PUT", "/bucket/key", b"x").status) == (200, 200)

    def connections(self) -> dict[int, http.client.HTTPConnection]:
        """Connect until each of the three processes has accepted a connection, and return these by PID."""
        found = {}

        def connect() -> bool:
            batch = [http.client.HTTPConnection("127.0.0.1", self.port, timeout=30) for _ in range(4)]
            for connection in batch:
                connection.connect()
            for connection in batch:
                assert status(connection, "GET", "/minio/health/live") == 200
                if found.setdefault(self._server_of(connection), connection) is not connection:
                    connection.close()
                self._stack.callback(connection.close)
            return len(found) == 3

        wait_until(connect, 60, "every process serves")
        return found

    def _server_of(self, connection: http.client.HTTPConnection) -> int:
        ends = [f"0100007F:{port:04X}" for port in (self.port, connection.sock.getsockname()[1])]
        inode = next(it[9] for it in map(str.split, Path("/proc/net/tcp").read_text().splitlines()) if it[1:3] == ends)
        for pid in process_tree(self.node.process.pid):
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    if os.readlink(fd) == f"socket:[{inode}]":
                        return pid
        raise AssertionError("no process has the connection")

    def heads(self) -> float:
        with Client(self.node.control) as client:
            return sum(map(float, re.findall(r'http_requests_total{method="HEAD",room="s3".*} (.*)', client.metrics())))


def status(connection: http.client.HTTPConnection, method: str, path: str = "/bucket/key") -> int:
    connection.request(method, path)
    with connection.getresponse() as response:
        response.read()
        return response.status


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory):
    port = free_port()
    cluster = Cluster(tmp_path_factory.mktemp("three"), 1, s3__listen=f"127.0.0.1:{port}", s3__processes="3")
    with cluster, contextlib.ExitStack() as stack:
        yield Site(cluster, port, stack)
        pids = process_tree(cluster[0].process.pid)
        cluster[0].stop()
        assert not any(Path(f"/proc/{pid}").exists() for pid in pids)
        assert "Traceback" not in cluster[0].log()


def test_a_policy_applies_in_every_process_at_once(site: Site) -> None:
    connections = site.connections().values()
    _, signed = site.s3.signed_url("GET", "/bucket/key")  # an anonymous request would bypass the cache
    for method, body, expected in 3 * [("PUT", DENIAL, 403), ("DELETE", b"", 200)]:
        assert site.s3(method, "/bucket", body, {"policy": ""}).status == 204
        assert [status(it, "GET", signed) for it in connections] == 3 * [expected]


def test_counts_are_summed_and_outlast_a_process_that_is_replaced(site: Site) -> None:
    def count_three(total: int) -> set[int]:
        connections = site.connections()
        assert [status(it, "HEAD") for it in connections.values()] == 3 * [403]
        wait_until(lambda: site.heads() == total, 30, f"{total} requests are counted")
        return set(connections)

    pids = count_three(3)
    os.kill(killed := pids.pop(), signal.SIGKILL)
    wait_until(lambda: killed not in process_tree(site.node.process.pid), 30, "the process is gone")
    assert pids < count_three(6)


@pytest.mark.trouble
def test_overlapping_reloads_move_processes_that_hang(tmp_path: Path) -> None:
    first, second, third = free_port(), free_port(), free_port()
    cluster = Cluster(tmp_path, 1, s3__processes="3")
    node = cluster[0]
    del node.options["s3.listen"]
    node.config = tmp_path / "node.ini"
    node.config.write_text(f"[s3]\nlisten = 127.0.0.1:{first}\n")

    def move(port: int) -> None:
        node.config.write_text(f"[s3]\nlisten = 127.0.0.1:{port}\n")
        node.signal(signal.SIGHUP)

    with cluster, contextlib.ExitStack() as stack:
        running, *hanging = Site(cluster, first, stack).connections()
        for pid in hanging:
            os.kill(pid, signal.SIGSTOP)
        move(second)
        wait_until(lambda: running not in process_tree(node.process.pid), 30, "the first reload has begun")
        move(third)
        wait_until(lambda: f"http://127.0.0.1:{third}/" in node.log(), 30, "the last address is served")
        assert S3Client([third])("GET", "/bucket/key").body == b"x"
        assert not set(hanging) & set(process_tree(node.process.pid))
        assert "Traceback" not in node.log()
