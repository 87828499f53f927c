"""Benchmarks on XFS, where a stored file and its blocks share disk space through reflinks."""

from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal, Series
from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.loop_disk import disk, used
from devtools.harness.processes import MIB, measure


def shared(bench: Bench) -> None:
    """Store and get a file on the file system of the node's data directory."""
    store = Series("XFS: durable store", bench.file_work, "cp+sync+dgst", Goal("<=", 0.6, True))
    get = Series("XFS: verified get to a new file", bench.file_work, "cp+sync", Goal("<=", 0.5, True))
    used_mib = []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, disk(run_dir, "xfs", 4 * bench.size + 400 * MIB) as mounted:
            file = random_file(mounted / "data.bin", bench.size)
            with Cluster(mounted, 1) as cluster:
                before = used(mounted)
                reference_s = copy(file) + measure(["openssl", "dgst", "-sha256", str(file)]).seconds
                store.add(cli(cluster, 0, "store", str(file)), reference_s)
                used_mib.append((used(mounted) - before) / MIB)
                reference_s = copy(file)
                get.add(cli(cluster, 0, "get", file.name, str(mounted / "back")), reference_s)
    bench.add(store.row())
    bench.add(BenchRow("the room that it takes", "MiB", used_mib, Goal("<", 10)))
    bench.add(get.row())


def copy(file: Path) -> float:
    """Return the seconds to copy and sync a file without reflinks. The copy is removed afterwards."""
    target, before = file.with_name("copy"), used(file.parent)
    seconds = sum(measure(command).seconds for command in (
        ["cp", "--reflink=never", str(file), str(target)], ["sync", str(target)],
    ))
    target.unlink()
    wait_until(lambda: used(file.parent) < before + MIB, 60, "the copy's room is free again")
    return seconds
