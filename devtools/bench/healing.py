"""Benchmarks repair after one of five nodes is lost permanently: its duration and its effect on reads. Slow."""

import contextlib
import random
import statistics
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.table import BenchRow
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.disk_census import DiskCensus, count_root
from devtools.harness.processes import MIB
from p2pfs import Client
from p2pfs.formats.ipld.cid import CID

NODES = 5
STORED_BYTES = 2 * 1024 * MIB
"""Including replicas."""
FILES = 8
DETECTION_S = 5.0
OUT_AFTER_S = 10.0
RATE = 16 * MIB
"""Per node. All nodes share one machine, so at the default rate the machine would be the bottleneck."""
TIMEOUT_S = 300.0


def heal(bench: Bench) -> None:
    """Kill one of five nodes that hold 2 GiB, while files are being read."""
    runs = []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir:
            runs.append(HealRun(run_dir).run())
    took, formula, before, during = zip(*runs, strict=True)
    bench.add(BenchRow("five nodes, 2 GiB: one lost, all is back", "s", took, reference="formula",
                  reference_values=formula))
    bench.add(BenchRow("five nodes, 2 GiB: get during the repair", "MB/s", during, reference="before",
                  reference_values=before))


class HealRun:
    """One run of the repair benchmark."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._census = DiskCensus()
        self._roots: list[CID] = []

    def run(self) -> tuple[float, float, float, float]:
        """Return the measured and the predicted repair time in seconds, and MB/s of gets before and during repair."""
        options = {"cluster__replicas": "2", "cluster__write_quorum": "2", "repair__out_after": f"{OUT_AFTER_S:g}s",
                   "repair__rate": f"{RATE // MIB}MiB"}
        with Cluster(self._folder, NODES, **options) as cluster:
            self._fill(cluster[0])
            survivors, lost = list(cluster)[:-1], cluster[NODES - 1]
            wait_until(lambda: all(_is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
            with self._reading(cluster[1]) as speeds:
                time.sleep(10)
                before = _median(speeds)
                begin = time.monotonic()
                lost.kill()
                time.sleep(OUT_AFTER_S)
                repaired = _repaired(survivors)
                wait_until(lambda: _repaired(survivors) > repaired, TIMEOUT_S, "the repair has begun")
                del speeds[:]
                wait_until(lambda: all(_is_settled(node) for node in survivors), TIMEOUT_S, "all is back")
                took_s = time.monotonic() - begin
                during = _median(speeds)
            max_repaired = max(node.metric("p2pfs_bytes_repaired_total") for node in survivors)
            self._check(survivors)
            return took_s, DETECTION_S + OUT_AFTER_S + max_repaired / RATE, before, during

    def _fill(self, node: Node) -> None:
        path = self._folder / "data.bin"
        with Client(str(node.control)) as client:
            for _ in range(FILES):
                path.write_bytes(random.randbytes(STORED_BYTES // 2 // FILES))
                self._roots.append(client.store(path).cid)
        path.unlink()

    @contextlib.contextmanager
    def _reading(self, node: Node) -> Iterator[list[float]]:
        """Get files in a loop while the block runs. Yields a growing list of their speeds in MB/s."""
        speeds: list[float] = []
        done = threading.Event()

        def read() -> None:
            target = self._folder / "back.bin"
            with Client(str(node.control)) as client:
                while not done.is_set():
                    begin = time.monotonic()
                    client.get(random.choice(self._roots), target)
                    speeds.append(target.stat().st_size / (time.monotonic() - begin) / 1e6)
                    target.unlink()

        thread = threading.Thread(target=read)
        thread.start()
        try:
            yield speeds
        finally:
            done.set()
            thread.join(60)

    def _check(self, survivors: list[Node]) -> None:
        """Verify the replica counts on disk, regardless of what the nodes report."""
        disks = [self._census.disk(node.data_dir) for node in survivors]
        for root in self._roots:
            if below := count_root(disks, root).below(2, len(disks)):
                raise RuntimeError(f"{below} blocks of {root} are not back")


def _median(speeds: list[float]) -> float:
    return statistics.median(speeds) if speeds else 0.0


def _repaired(nodes: list[Node]) -> float:
    return sum(node.metric("p2pfs_bytes_repaired_total") for node in nodes)


def _is_settled(node: Node) -> bool:
    """Return whether the node's audit is current and reports no missing replica anywhere."""
    with Client(str(node.control)) as client:
        status = client.status()
    if status.audit is None or status.health is None:
        raise RuntimeError("the node is too old to say how it is")
    return status.audit.is_current and not status.health.missing_blocks and not status.health.below_blocks
