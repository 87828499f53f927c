"""Benchmarks a fast S3 client on a node that also serves 1,000 uploads and 1,000 downloads at 8 KB/s."""

import contextlib
import hashlib
import random
import resource
import ssl
import statistics
import time
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal
from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import MIB, cpu_s, measure, peak_mib
from devtools.harness.s3 import S3Client, make_key
from devtools.harness.slow_clients import Transfer, trickling

CLIENTS = 1000
"""Of each direction, at the full size."""
BYTES_PER_S = 8000
SLOW_BYTES = 3 * MIB
"""What each transfer has left after its head start. It lasts six minutes."""
SETTLE_S = 30.0
RATE_GOAL = Goal("<=", 1.25, True)
MEMORY_GOAL = Goal("<", 600)


def slow_clients(bench: Bench) -> None:
    """Three nodes with 2+1. All clients use the first. The reference is the fast client before and after the others."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    for scheme in ("http", "https"):
        with bench.run_dir() as run_dir, contextlib.closing(_Site(bench, run_dir, scheme)) as site:
            site.measure()


class _Site:
    """A cluster, and its fast client."""

    def __init__(self, bench: Bench, run_dir: Path, scheme: str) -> None:
        self._bench, self._run_dir, self._scheme = bench, run_dir, scheme
        self._size = max(8 * MIB, bench.size // 4)
        self._port = free_port()
        self._client = S3Client([self._port])
        self._cluster = Cluster(run_dir / "nodes", 3, cluster__parity="2+1")
        self._cluster[0].options["s3.listen"] = f"127.0.0.1:{self._port}"
        self._cert, key = self_signed(run_dir)
        self._tls = ssl.create_default_context(cafile=self._cert) if scheme == "https" else None
        if self._tls:
            self._cluster[0].options |= {"gateway.tls_cert": str(self._cert), "gateway.tls_key": str(key)}
        self._slow: list[Transfer] = []
        self._etags: dict[Transfer, str] = {}

    def measure(self) -> None:
        """Add the rows for this scheme."""
        bench, count = self._bench, self._bench.scaled(CLIENTS, 10)
        make_key(self._cluster.start()[0].control)
        self._curl("PUT", "/bench", "--request", "PUT")
        shared = random_file(self._run_dir / "shared", self._size)
        self._curl("PUT", "/bench/shared", "--upload-file", str(shared))
        self._fast()  # the first run pays for starting threads and buffers
        alone = [self._fast() for _ in range(bench.runs)]
        with trickling(self._slow, BYTES_PER_S):
            self._start_slow(count, memoryview(shared.read_bytes()))
            time.sleep(SETTLE_S * count / CLIENTS)
            before = cpu_s(pids(self._cluster))
            time.sleep(quiet_s := max(1.0, SETTLE_S * count / CLIENTS))
            cores = (cpu_s(pids(self._cluster)) - before) / quiet_s
            loaded = [self._fast() for _ in range(bench.runs)]
            peak = peak_mib(pids(self._cluster)[0])
            failures = self._finish_slow()
        time.sleep(SETTLE_S * count / CLIENTS)  # for the audit of what they have stored
        alone += [self._fast() for _ in range(bench.runs)]
        name = f"{self._scheme}, {2 * count} slow clients"
        for index, method in enumerate(("PUT", "GET")):
            reference = [statistics.median(it[index] for it in alone)] * bench.runs
            rates = [it[index] for it in loaded]
            bench.add(BenchRow(f"{name}: a fast {method}", "MB/s", rates, RATE_GOAL, "alone", reference))
        note = f"without the fast client, all nodes use {cores:.2f} cores"
        bench.add(BenchRow(f"{name}: node and gateway", "MiB", [peak], MEMORY_GOAL, note=note))
        share = 100 - 100 * len(failures) / (2 * count)
        bench.add(BenchRow(f"{name}: completed", "%", [share], Goal(">=", 100), note="".join(failures[:1])))

    def _curl(self, method: str, path: str, *options: str) -> float:
        url = f"{self._scheme}://127.0.0.1:{self._port}{self._client.signed_url(method, path, 3600)[1]}"
        command = ["curl", "--silent", "--fail", "--noproxy", "*", "--cacert", str(self._cert), *options, url]
        return self._size / 1e6 / measure(command).seconds

    def _fast(self) -> tuple[float, float]:
        """Return the rates of a PUT of new content and of a GET, in MB/s."""
        file = random_file(self._run_dir / "fast", self._size)
        return self._curl("PUT", "/bench/fast", "--upload-file", str(file)), self._curl("GET", "/bench/fast")

    def _start_slow(self, count: int, shared: memoryview) -> None:
        """Each gets a random head start, so that they are spread over their blocks as after a long time."""
        chance = random.Random(1)
        for number in range(count):
            for method in ("PUT", "GET"):
                ahead = chance.randrange(2 * MIB)
                start = chance.randrange(len(shared) - ahead - SLOW_BYTES)
                content = shared[start : start + ahead + SLOW_BYTES]
                path = "/bench/shared" if method == "GET" else f"/bench/slow/{number}"
                fields = {"range": f"bytes={start}-{start + len(content) - 1}"} if method == "GET" else {}
                headers = self._client.sign(self._port, method, path, headers=fields)
                transfer = Transfer(self._port, method, path, headers, content, self._tls)
                transfer.move(ahead if method == "PUT" else 1)  # a download starts within a block anyway
                self._slow.append(transfer)
                if method == "PUT":
                    self._etags[transfer] = f'"{hashlib.md5(content, usedforsecurity=False).hexdigest()}"'

    def _finish_slow(self) -> list[str]:
        failures = []
        while self._slow:
            with contextlib.closing(self._slow.pop()) as transfer:
                try:
                    etag = transfer.finish().headers["ETag"]
                    if self._etags.get(transfer, etag) != etag:
                        failures.append("an upload has a wrong ETag")
                except (RuntimeError, OSError) as error:
                    failures.append(str(error))
        return failures

    def close(self) -> None:
        """Stop the clients and the nodes."""
        for transfer in self._slow:
            transfer.close()
        self._cluster.close()
