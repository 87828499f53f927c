"""Benchmarks serving HTTP from a separate process, as p2pfs does, against serving it from the node's process.

Run in place of `bin/p2pfs-node`, this module is a node whose event loop also serves HTTP and reads blocks without a
socket in between. docs/internals/RUNTIME.md has the results.
"""

if __name__ == "__main__":
    import sys

    sys.path[0] = __file__.rpartition("/devtools/")[0]  # the repository root, not this file's directory

    import p2pfs.patched  # noqa: F401

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from devtools.bench.bench import Bench
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Series
from devtools.bench.web import ANONYMOUS_READ, SMALL_BYTES, curl, store, url_of, wrk
from devtools.harness.cluster import Cluster
from p2pfs import Client

CLIENTS = 200
PROBES = 200
PROBE_PAUSE_S = 0.02


def inside(bench: Bench) -> None:
    """Measure both variants: one large download, many small requests, and the node's latency under load."""
    kinds = {"a process of its own": None, "the node's process": Path(__file__)}
    big = {kind: Series(f"HTTP get, served by {kind}", bench.file_work) for kind in kinds}
    rates: dict[str, list[float]] = {kind: [] for kind in kinds}
    slowest: dict[str, list[float]] = {kind: [] for kind in kinds}
    for _ in range(bench.runs):
        for kind, program in kinds.items():
            with bench.run_dir() as run_dir:
                cluster = Cluster(run_dir, 1, **ANONYMOUS_READ)
                cluster[0].program = program or cluster[0].program
                with cluster:
                    file, small = bench.file(run_dir), random_file(run_dir / "small.bin", SMALL_BYTES)
                    url, path, small_path = url_of(cluster), store(cluster, file), store(cluster, small)
                    curl(f"{url}{small_path}", run_dir / "first")
                    pids = [cluster[0].process.pid] if cluster[0].process else []
                    big[kind].add(curl(f"{url}{path}", run_dir / "big", pids))
                    rates[kind].append(wrk(f"{url}{small_path}")[0])
                    slowest[kind].append(probe_ms(cluster, f"{url}{path}"))
    for kind in kinds:
        bench.add(big[kind].row())
        bench.add(BenchRow(f"64 KiB file, 64 connections, {kind}", "a s", rates[kind]))
        bench.add(BenchRow(f"answer of the node while {CLIENTS} get, {kind}", "ms", slowest[kind],
                      note=f"the slowest of a hundred questions, of {PROBES}"))


def probe_ms(cluster: Cluster, url: str) -> float:
    """Return the node's p99 request latency in milliseconds while many clients download."""
    command = ["curl", "--no-progress-meter", "--parallel", "--parallel-max", str(CLIENTS), "--parallel-immediate"]
    for _ in range(CLIENTS):
        command += ["--output", "/dev/null", url]
    latencies = []
    with subprocess.Popen(command) as clients, Client(str(cluster[0].control)) as client:
        time.sleep(0.5)
        for _ in range(PROBES):
            begin = time.monotonic()
            client.peers()
            latencies.append(1000 * (time.monotonic() - begin))
            time.sleep(PROBE_PAUSE_S)
        clients.kill()
    return statistics.quantiles(latencies, n=100)[-1]


def main() -> None:
    """Run a node that serves HTTP in its own process."""
    from p2pfs import daemon, green
    from p2pfs.formats.ipld.cid import CID
    from p2pfs.gateway.common.node_client import NodeClient as Client
    from p2pfs.gateway.http.server import HttpServer
    from p2pfs.gateway.router import Router
    from p2pfs.node import gateway_supervisor
    from p2pfs.node.node import Node

    class Direct(Client):
        def read(self, ref: Any, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
            reader = engines[0].reader
            yield from reader.stream(CID.parse(str(ref)), offset, offset + (length or 0))

    class Inside(gateway_supervisor.GatewaySupervisor):
        def _serve(self) -> None:
            router = Router(Direct(str(self._config.control_path)))
            router.configure(json.loads(self._settings()))
            assert self._listener is not None
            HttpServer(self._listener, router).start()
            green.sleep(1e6)

    engines: list[Any] = []
    begin = Node._start_workers

    def begin_with_engine(self: Node) -> None:
        engines.append(self.engine)
        begin(self)

    Node._start_workers = begin_with_engine  # type: ignore[method-assign]
    with mock.patch("p2pfs.node.node.GatewaySupervisor", Inside):
        sys.exit(daemon.main())


if __name__ == "__main__":
    main()
