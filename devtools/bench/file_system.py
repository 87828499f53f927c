"""Times `p2pfs://` against s3fs on three nodes with two replicas. s3fs gets plain HTTP, and a bucket of that cluster.

s3fs pins an older botocore than the tests have. So install it with `pip install --target=FOLDER s3fs`, and put that
folder on PYTHONPATH.
"""

import importlib
import importlib.util
import os
import random
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from devtools.bench.bench import Bench, pids
from devtools.bench.table import BenchRow, Goal, Work, bytes_of_work, files_of_work
from devtools.harness.processes import MIB, Cost, measure_call
from devtools.harness.s3 import ACCESS, SECRET, S3Client, serving

SMALL_BYTES = 4096
THREADS = 10
"""As many as zarr has."""
HALF, SAME = Goal("<=", 0.5, True), Goal("<=", 1.0, True)


class Job(NamedTuple):
    """Something to time."""

    what: str
    work: Work
    goal: Goal
    run: Callable[[], object]


def fsspec(bench: Bench) -> None:
    """The three take turns in each run, with new content. The CPU time is that of the client and all nodes."""
    if not importlib.util.find_spec("s3fs"):
        print("fsspec needs s3fs; see devtools/bench/file_system.py")
        return
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    ours = importlib.import_module("p2pfs.client.filesystem.spec").P2pfsFileSystem
    costs: dict[tuple[str, str], list[Cost]] = {}
    with bench.run_dir() as folder, serving(folder / "nodes") as (cluster, ports):
        S3Client(ports)("PUT", "/bench")
        cluster[0].cli("grant", "--role=admin", "--expires=1h", f"--output={folder / 'tls'}", "bench")
        systems = {
            "s3fs": importlib.import_module("s3fs").S3FileSystem(
                key=ACCESS, secret=SECRET, endpoint_url=f"http://127.0.0.1:{ports[0]}"
            ),
            "socket": ours(str(cluster[0].control)),
            "TLS": ours(cluster[0].address, tls_dir=str(folder / "tls")),
        }
        for run in range(bench.runs):
            for name in [*systems][run % 3 :] + [*systems][: run % 3]:
                top, jobs = f"{'bench' if name == 's3fs' else 'pins'}/{name}-{run}", []
                systems[name].pipe({f"{top}/warm/{it}": b"" for it in range(20)})
                with bench.run_dir() as local:
                    for job in _jobs(bench, systems[name], top, local):
                        before_s, cost = time.process_time(), measure_call(job.run, pids(cluster))
                        cost = cost._replace(cpu_s=cost.cpu_s + time.process_time() - before_s)
                        costs.setdefault((job.what, name), []).append(cost)
                        jobs.append(job[:3])
    for name in ("socket", "TLS"):
        for what, work, goal in jobs:
            mine, other = costs[what, name], costs[what, "s3fs"]
            cpu = statistics.median(one.cpu_s / two.cpu_s for one, two in zip(mine, other, strict=True))
            bench.add(BenchRow(
                f"fsspec, {name}: {what}", work.unit, [work.amount / it.seconds for it in mine], goal, "s3fs",
                [work.amount / it.seconds for it in other], [it.cpu_s / work.cpu_amount for it in mine], work.cpu_per,
                note=f"{cpu:.2f} x its CPU",
            ))


def _jobs(bench: Bench, fs: Any, top: str, local: Path) -> Iterator[Job]:
    count, singles, size = bench.scaled(2000, 40), bench.scaled(400, 10), bench.size // 4
    many, few, large = files_of_work(count), files_of_work(singles), bytes_of_work(size)
    files = {f"{top}/a/{it}": os.urandom(SMALL_BYTES) for it in range(count)}
    others = {f"{top}/b/{it}": os.urandom(SMALL_BYTES) for it in range(singles)}
    (local / "in").mkdir()
    for number in range(count):
        (local / f"in/{number}").write_bytes(os.urandom(SMALL_BYTES))
    yield Job("pipe of many 4 KiB", many, HALF, lambda: fs.pipe(files))
    yield Job("cat of many 4 KiB", many, HALF, lambda: _expect(fs.cat(list(files)) == files))
    yield Job("put of many 4 KiB", many, HALF, lambda: fs.put(str(local / "in"), f"{top}/c", recursive=True))
    yield Job("get of many 4 KiB", many, HALF, lambda: fs.get(f"{top}/c", str(local / "out"), recursive=True))
    yield Job("pipe_file of 4 KiB, in turn", few, HALF, lambda: [fs.pipe_file(*it) for it in others.items()])
    yield Job(f"pipe_file of 4 KiB, {THREADS} threads", few, HALF, lambda: _in_threads(
        lambda path: fs.pipe_file(f"{path}-2", os.urandom(SMALL_BYTES)), others
    ))
    yield Job("cat_file of 4 KiB, in turn", few, HALF, lambda: [fs.cat_file(it) for it in others])

    def write() -> None:
        with fs.open(f"{top}/large", "wb") as file:
            for start in range(0, size, MIB):
                file.write(data[start : start + MIB])

    def read() -> None:
        with fs.open(f"{top}/large") as file:
            _expect(sum(map(len, iter(lambda: file.read(MIB), b""))) == size)

    data = os.urandom(size)
    (local / "large").write_bytes(os.urandom(size))
    starts = [random.randrange(size - SMALL_BYTES) for _ in range(singles)]
    yield Job("open and write a large file", large, SAME, write)
    yield Job("open and read it", large, SAME, read)
    yield Job("cat_file of it", large, SAME, lambda: _expect(len(fs.cat_file(f"{top}/large")) == size))
    yield Job("cat_ranges of 4 KiB in it", few, HALF, lambda: fs.cat_ranges(
        [f"{top}/large"] * singles, starts, [it + SMALL_BYTES for it in starts], on_error="raise"
    ))
    yield Job("put_file of a large file", large, SAME, lambda: fs.put_file(str(local / "large"), f"{top}/put"))
    yield Job("get_file of it", large, SAME, lambda: fs.get_file(f"{top}/put", str(local / "back")))


def _in_threads(job: Callable[[str], object], paths: Iterable[str]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(job, paths))


def _expect(is_right: bool) -> None:
    if not is_right:
        raise RuntimeError("the content differs")
