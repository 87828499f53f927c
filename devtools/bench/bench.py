"""State and helpers shared by all benchmarks: sizes, the working directory, clusters and the result table."""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from devtools.bench.machine import empty_big_files, random_file, small_tree, warm_memory
from devtools.bench.table import BenchRow, Work, bytes_of_work, files_of_work
from devtools.harness.cluster import CLI, Cluster, Node
from devtools.harness.processes import MIB, Cost, measure

FULL_MIB = 1024
"""The size of the large file to which the goals apply. All other amounts scale with it."""

WARM_FROM_MIB = 64


class Bench:
    """A benchmark session with one file size and one working directory."""

    def __init__(self, folder: Path, size_mib: int, runs: int) -> None:
        self.folder = folder
        self.size = size_mib * MIB
        self.runs = runs
        self.rows: list[BenchRow] = []

    def add(self, row: BenchRow) -> None:
        """Print a row as soon as it is known."""
        self.rows.append(row)
        print(row, flush=True)

    def scaled(self, amount: int, minimum: int = 1) -> int:
        """Scale an amount of the full-size benchmark to this file size."""
        return max(minimum, amount * self.size // (FULL_MIB * MIB))

    @property
    def file_work(self) -> Work:
        """The work of one run with the large file."""
        return bytes_of_work(self.size)

    @property
    def tree_work(self) -> Work:
        """The work of one run with the small files."""
        return files_of_work(self.scaled(10_000, 40))

    def warm(self) -> None:
        """Warm up memory, unless the files are too small for it to matter. The first call takes half a minute."""
        if self.size >= WARM_FROM_MIB * MIB:
            warm_memory(self.folder)

    @contextlib.contextmanager
    def run_dir(self) -> Iterator[Path]:
        """Yield a directory for one run. Large files are truncated afterwards; the rest is removed at the very end."""
        run_dir = Path(tempfile.mkdtemp(dir=self.folder))
        try:
            yield run_dir
        finally:
            empty_big_files(run_dir)

    def file(self, run_dir: Path) -> Path:
        """Warm up memory and create a large file of random bytes."""
        self.warm()
        return random_file(run_dir / "data.bin", self.size)

    def tree(self, run_dir: Path) -> Path:
        """Create a directory of small files of random bytes."""
        return small_tree(run_dir / "tree", int(self.tree_work.amount))


def far_cluster(folder: Path) -> Cluster:
    """Return three nodes with two replicas. The last has so little capacity that it owns no shard and must fetch.

    It may still receive a leaf when an owner is too slow; see `count_leaves`.
    """
    cluster = Cluster(folder, 3, cluster__replicas="2", node__capacity="10000")
    cluster[2].options["node.capacity"] = "0.01"
    return cluster


def count_leaves(node: Node, leaf_bytes: int) -> int:
    """Count the leaves on a node's disk, recognizing them by their size."""
    return sum(path.stat().st_size == leaf_bytes for path in node.data_dir.glob("blocks/???/*"))


def pids(cluster: Cluster) -> list[int]:
    """Return the PIDs of the running nodes."""
    return [node.process.pid for node in cluster.running() if node.process is not None]


def cli(cluster: Cluster, number: int, *args: str, out: int | IO[str] = subprocess.DEVNULL) -> Cost:
    """Run a CLI command against one node and return its cost, including that of all nodes."""
    return measure([sys.executable, str(CLI), f"--node={cluster[number].control}", "-q", *args], pids(cluster), out)
