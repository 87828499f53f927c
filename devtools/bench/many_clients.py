"""Benchmarks 200 clients that download the same file concurrently from three nodes.

The clients are threads in a few processes, because starting Python 200 times would dominate the measurement. Each has
its own connection and output file. `python -m devtools.bench.many_clients SOCKET REF FOLDER COUNT` runs one such
process.
"""

import hashlib
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import ROOT, Cluster
from devtools.harness.processes import MIB, peak_mib, reset_peak
from p2pfs import Client, errors

CLIENTS = 200
PROCESSES = 6
"""Two for each node."""
FILE_MIB = 64
SOLO_RUNS = 3
"""A single client's get is short, so it is repeated this many times and the median is used."""


class ClientGroup:
    """Client processes that are ready to download one file."""

    def __init__(self, cluster: Cluster, ref: str, run_dir: Path, clients: int, processes: int) -> None:
        self._processes = []
        for number in range(processes):
            folder = run_dir / f"crowd-{number}"
            folder.mkdir()
            count = clients // processes + (number < clients % processes)
            command = [
                sys.executable, "-m", "devtools.bench.many_clients", str(cluster[number % 3].control), ref, str(folder)
            ]
            self._processes.append(subprocess.Popen(
                [*command, str(count)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT,
            ))
        for _ in self._expect("ready"):
            pass

    def get_s(self) -> float:
        """Start the downloads and return the seconds until all have finished."""
        begin = time.monotonic()
        self._send("get")
        return max(float(word) for word in self._expect("got")) - begin

    def check(self, sha256: str) -> None:
        """Verify and remove the files, and wait for the processes. Raises RuntimeError if a file differs."""
        self._send(sha256)
        for _ in self._expect("right"):
            pass
        for process in self._processes:
            if process.wait(60):
                raise RuntimeError("a process of the crowd failed")

    def _send(self, word: str) -> None:
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(word + "\n")
            process.stdin.flush()

    def _expect(self, expected: str) -> list[str]:
        """Read a line from each process, check that it starts with `expected`, and return the last word of each."""
        lines = [process.stdout.readline().split() if process.stdout else [] for process in self._processes]
        if any(line[:1] != [expected] for line in lines):
            output = "; ".join(" ".join(line) for line in lines)
            raise RuntimeError(f"the crowd should say {expected}, and says: {output}")
        return [line[-1] for line in lines]


def crowd(bench: Bench) -> None:
    """Compare the total throughput of all clients with that of a single one."""
    size = bench.scaled(FILE_MIB) * MIB
    together, alone, memory = [], [], []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 3, cluster__replicas="2") as cluster:
            file = random_file(run_dir / "data.bin", size)
            cluster[0].cli("store", str(file))
            sha256 = hashlib.sha256(file.read_bytes()).hexdigest()
            single_s = [
                _get_s(cluster, file.name, run_dir / f"alone-{turn}", 1, 1, sha256) for turn in range(SOLO_RUNS)
            ]
            alone.append(size / statistics.median(single_s) / 1e6)
            for pid in pids(cluster):
                reset_peak(pid)
            seconds = _get_s(cluster, file.name, run_dir / "all", CLIENTS, PROCESSES, sha256)
            together.append(CLIENTS * size / seconds / 1e6)
            memory.append(max(map(peak_mib, pids(cluster))))
    what = f"{CLIENTS} clients get {size // MIB} MiB at once, three nodes"
    bench.add(BenchRow(what, "MB/s", together, Goal("<=", 1.25, True), "one client", alone,
                  note=f"{PROCESSES} processes with threads; each file synced, and right by SHA-256"))
    bench.add(BenchRow(f"node, peak with {CLIENTS} clients", "MiB", memory, Goal("<", 160)))


def _get_s(cluster: Cluster, ref: str, run_dir: Path, clients: int, processes: int, sha256: str) -> float:
    run_dir.mkdir()
    crowd = ClientGroup(cluster, ref, run_dir, clients, processes)
    seconds = crowd.get_s()
    crowd.check(sha256)
    return seconds


def main(socket: str, ref: str, folder: str, count: str) -> None:
    """Run one client process. It prints `ready`, `got TIME` and `right`, and waits for a line of input in between."""
    targets = [Path(folder) / str(number) for number in range(int(count))]
    clients = [Client(socket) for _ in targets]
    with ThreadPoolExecutor(len(targets)) as pool:
        list(pool.map(lambda client: client.stat(ref), clients))
        print("ready", flush=True)
        sys.stdin.readline()
        try:
            list(pool.map(lambda pair: pair[0].get(ref, pair[1]), zip(clients, targets, strict=True)))
        except errors.P2pfsError as error:
            print("failed", error.token, error, flush=True)
            raise
        print("got", time.monotonic(), flush=True)
    sha256 = sys.stdin.readline().strip()
    for target in targets:
        with target.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
                raise SystemExit(f"{target} is another file")
        target.unlink()
    print("right", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
