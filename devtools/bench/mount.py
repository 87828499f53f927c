"""Reads through a mount of a bucket on one node, against `get` and against `rclone mount` of the same bucket."""

import contextlib
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.bench.bench import Bench, cli, pids
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import CLI, Cluster, free_port, wait_until
from devtools.harness.processes import Cost, measure_call
from devtools.harness.s3 import ACCESS, SECRET, S3Client, make_key

PAGE_BYTES = 4096
AS_FAST = Goal("<=", 1.0, True)


def mount(bench: Bench) -> None:
    """Each job gets a new mount, so neither the kernel nor the process has anything cached."""
    if not (shutil.which("fusermount3") and shutil.which("rclone")):
        print("mount needs fusermount3 and rclone on PATH")
        return
    port, reads, files = free_port(), bench.scaled(1000, 10), int(bench.tree_work.amount)
    jobs: list[tuple[str, str, float, Callable[[Path], None]]] = [
        ("sequential read", "MB/s", bench.size / 1e6, lambda at: _read(at / "large", bench.size)),
        ("random reads of 4 KiB", "1/s", reads, lambda at: _read_pages(at / "large", reads)),
        ("tar of small files", "1/s", files, _tar),
    ]
    peaks_mib = []
    with bench.run_dir() as folder, Cluster(folder, 1, s3__listen=f"127.0.0.1:{port}") as cluster:
        make_key(cluster[0].control)
        S3Client([port])("PUT", "/bench")
        cli(cluster, 0, "store", "--name=s3://bench/large", str(bench.file(folder)))
        cli(cluster, 0, "store", "--name=s3://bench/small/", str(bench.tree(folder)))
        ours = [sys.executable, str(CLI), f"--node={cluster[0].control}", "mount", "s3://bench"]

        def run(command: list[str], job: Callable[[Path], None]) -> Cost:
            bench.warm()
            with bench.run_dir() as at, mounted(command, at) as pid:
                cost = measure_call(lambda: job(at), [*pids(cluster), pid])
                if command is ours:
                    peaks_mib.append(int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024)
                return cost

        def get() -> Cost:
            bench.warm()
            with bench.run_dir() as at:
                return cli(cluster, 0, "get", "s3://bench/large", "-o", str(at / "large"))

        for name, unit, amount, job in jobs:
            rounds = [
                [run(ours, job), run(_rclone(folder, port), job), *([get()] if unit == "MB/s" else [])]
                for _ in range(bench.runs)
            ]
            rates, *references = ([amount / it.seconds for it in costs] for costs in zip(*rounds, strict=True))
            goals = ("rclone mount", AS_FAST), ("get", Goal("<=", 1.43, True))
            for values, (reference, goal) in zip(references, goals, strict=False):
                bench.add(BenchRow(f"mount: {name}", unit, rates, goal, reference, values))
    bench.add(BenchRow("mount: peak memory", "MiB", [max(peaks_mib)], Goal("<", 200)))


def _rclone(folder: Path, port: int) -> list[str]:
    """Without --use-server-modtime, it would send a HEAD for each file."""
    (config := folder / "rclone.conf").write_text(
        f"[node]\ntype = s3\nprovider = Minio\nendpoint = http://127.0.0.1:{port}\naccess_key_id = {ACCESS}\n"
        f"secret_access_key = {SECRET}\n"
    )
    return [
        "env", "-i", "AWS_EC2_METADATA_DISABLED=true", f"HOME={folder}", f"PATH={os.environ['PATH']}", "rclone",
        f"--config={config}", "-q", "mount", "--read-only", "--use-server-modtime", "node:bench",
    ]


@contextlib.contextmanager
def mounted(command: list[str], at: Path) -> Iterator[int]:
    """Run a command that mounts at a directory, and yield its process id."""
    with subprocess.Popen([*command, str(at)], stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(at.is_mount, 30, "the mount")
            yield process.pid
        finally:
            process.terminate()


def _read(path: Path, size: int) -> None:
    buffer = bytearray(1024 * 1024)
    with open(path, "rb", buffering=0) as file:
        if sum(iter(lambda: file.readinto(buffer), 0)) != size:
            raise RuntimeError(f"{path} has another size")


def _read_pages(path: Path, count: int) -> None:
    with open(path, "rb", buffering=0) as file:
        for page in random.Random(0).sample(range(path.stat().st_size // PAGE_BYTES), count):
            os.pread(file.fileno(), PAGE_BYTES, page * PAGE_BYTES)


def _tar(at: Path) -> None:
    subprocess.run(["tar", "-cf", "/dev/zero", "-C", at, "small"], check=True)  # for /dev/null, it reads no content
