"""Measures what one machine with four disks uses while no client does anything."""

import re
import time
from collections.abc import Iterable
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import cpu_s, process_tree
from devtools.harness.s3 import S3Client, make_key

SETTLE_S = 120
"""Until the audit of the object has ended, and unneeded threads have."""
WATCH_S = 120


def quiet(bench: Bench) -> None:
    """Put an object with parity 3+1, and then watch the node and its S3 gateway."""
    cores, threads, memory = zip(*(_watch(bench) for _ in range(bench.runs)), strict=True)
    bench.add(BenchRow("idle with four disks: CPU", "% of a core", cores, Goal("<=", 0.2)))
    bench.add(BenchRow("  threads", "", threads, Goal("<", 30)))
    bench.add(BenchRow("  memory of the node and its gateway", "MiB", memory, Goal("<=", 100)))


def _watch(bench: Bench) -> tuple[float, float, float]:
    with bench.run_dir() as folder:
        for disk in (disks := [folder / name for name in "abcd"]):
            disk.mkdir()
        options = {"storage__disks": ",".join(map(str, disks)), "s3__listen": f"127.0.0.1:{(port := free_port())}"}
        with Cluster(folder, 1, cluster__parity="3+1", **options) as cluster:
            make_key(cluster[0].control)
            for path, body in (("/quiet", b""), ("/quiet/object", bench.file(folder).read_bytes())):
                if (response := S3Client([port])("PUT", path, body)).status != 200:
                    raise RuntimeError(f"PUT {path}: {response.outcome}")
            time.sleep(SETTLE_S)
            before_s = cpu_s(pids(cluster))
            time.sleep(WATCH_S)
            used_s, processes = cpu_s(pids(cluster)) - before_s, process_tree(pids(cluster)[0])
            threads, memory_kib = _total(processes, "Threads"), _total(processes, "VmRSS")
    return 100 * used_s / WATCH_S, threads, memory_kib / 1024


def _total(processes: Iterable[int], field: str) -> int:
    texts = (Path(f"/proc/{pid}/status").read_text() for pid in processes)
    return sum(int(it) for text in texts for it in re.findall(rf"^{field}:\s*(\d+)", text, re.MULTILINE))
