"""Benchmarks the HTTP gateway: downloads compared with nginx, many clients, idle clients, and its cost when unused."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal, Series
from devtools.competitors.base import Competitor
from devtools.competitors.programs import NotInstalled
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.processes import MIB, Cost, measure, peak_mib
from p2pfs import Client

ANONYMOUS_READ = {"gateway__listen": "127.0.0.1:0", "gateway__anonymous": "read"}
SMALL_BYTES = 64 * 1024
WRK = ("wrk", "--threads", "1", "--connections", "64", "--latency", "--duration")
WRK_S = 5
IDLE = 1000
NGINX = """
daemon off; pid nginx.pid; worker_processes 2; error_log error.log; {user}
events {{}}
http {{
    access_log off; sendfile on; tcp_nopush on;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{ listen 127.0.0.1:{port}; root files; }}
}}
"""


@contextlib.contextmanager
def nginx(folder: Path, *files: Path) -> Iterator[str]:
    """Serve these files with nginx and yield the base URL. Raises RuntimeError if a needed program is missing."""
    for program, package in (("nginx", "nginx-light"), ("curl", "curl"), ("wrk", "wrk")):
        if shutil.which(program) is None:
            raise RuntimeError(f"{program} is needed: apt-get install {package}")
    port, user = free_port(), "user root;" if os.geteuid() == 0 else ""
    for name in ("files", "temp"):
        (folder / name).mkdir(parents=True)
    for file in files:
        os.link(file, folder / "files" / file.name)
    (folder / "nginx.conf").write_text(NGINX.format(port=port, user=user))
    with subprocess.Popen(["nginx", "-p", str(folder), "-c", "nginx.conf"], stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: _is_listening(port), 10.0, "nginx answers")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def url_of(cluster: Cluster, number: int = 0) -> str:
    """Return the URL of a node's HTTP gateway."""
    with Client(str(cluster[number].control)) as client:
        return client.token(role="read", expires_s=60).url.rstrip("/")


def store(cluster: Cluster, file: Path) -> str:
    """Store a file and return its path on the gateway."""
    return f"/ipfs/{cluster[0].json('store', str(file))[0]['cid']}"


def http(bench: Bench) -> None:
    """Measure a large file with curl, a small one over many connections, and idle connections."""
    big = Series("HTTP: get by curl to a new file, verified", bench.file_work, "nginx", Goal("<=", 1.67, True))
    beside_filer = Series("the same beside SeaweedFS's filer", bench.file_work, "SeaweedFS", Goal("<", 1, True))
    rates, their_rates, slowest, busy, idle = [], [], [], [], []
    has_seaweedfs = is_installed(SeaweedFS)
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1, **ANONYMOUS_READ) as cluster:
            file, small = bench.file(run_dir), random_file(run_dir / "small.bin", SMALL_BYTES)
            with nginx(run_dir / "nginx", file, small) as theirs:
                ours, path, small_path = url_of(cluster), store(cluster, file), store(cluster, small)
                curl(f"{ours}{small_path}", run_dir / "first")  # starts the gateway process
                pids = [process.pid for process in [cluster[0].process] if process is not None]
                reference_s = curl(f"{theirs}/{file.name}", run_dir / "theirs").seconds
                big.add(curl(f"{ours}{path}", run_dir / "ours", pids), reference_s)
                if has_seaweedfs:
                    filer_s = filer_get_s(run_dir, file, bench.warm)
                    bench.warm()
                    curl(f"{ours}{path}", Path(os.devnull))  # warm the cache: SeaweedFS's copy is in memory too
                    beside_filer.add(curl(f"{ours}{path}", run_dir / "again", pids), filer_s)
                their_rates.append(wrk(f"{theirs}/{small.name}")[0])
                rate, p99_ms = wrk(f"{ours}{small_path}")
                rates.append(rate)
                slowest.append(p99_ms)
                busy.append(while_storing(cluster, file, f"{ours}{small_path}"))
                idle.append(idle_mib(pids[0], ours))
    bench.add(big.row())
    if has_seaweedfs:
        bench.add(beside_filer.row())
    bench.add(BenchRow("HTTP: 64 KiB file, 64 connections", "a s", rates, Goal(">=", 1500), "nginx", their_rates))
    bench.add(BenchRow("its slowest of a hundred", "ms", slowest, Goal("<", 80)))
    bench.add(BenchRow("the same by 4 connections, while the node stores", "ms", busy, Goal("<", 250)))
    bench.add(BenchRow(f"{IDLE} idle connections", "MiB", idle, Goal("<", 40)))


def is_installed(peer: type[Competitor]) -> bool:
    """Return whether the competitor is installed. If not, print the command that installs it."""
    try:
        peer.version()
    except NotInstalled as missing:
        print(f"{peer.name} is missing: {missing}", file=sys.stderr)
        return False
    return True


def filer_get_s(run_dir: Path, file: Path, warm: Callable[[], None]) -> float:
    """Return the seconds to GET the file from SeaweedFS's filer, with warm memory."""
    (run_dir / "seaweedfs").mkdir()
    with SeaweedFS(run_dir / "seaweedfs") as filer:
        filer.store(file)
        os.sync()
        warm()
        return filer.fetch(file, run_dir / "from-filer").seconds


def curl(url: str, target: Path, daemons: list[int] | None = None) -> Cost:
    """Sync the disks, then measure one GET into a new file."""
    os.sync()
    return measure(["curl", "--silent", "--fail", "--output", str(target), url], daemons or [])


def wrk(url: str, connections: int = 64, seconds: int = WRK_S, *more: str) -> tuple[float, float]:
    """Return requests per second and the p99 latency in milliseconds. Raises RuntimeError if any request failed."""
    command = [*WRK, str(seconds), "--connections", str(connections), *more, url]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=seconds + 60).stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(output)
    p99 = re.search(r"99%\s+([\d.]+)(us|ms|s)", output)
    rate = re.search(r"Requests/sec:\s+([\d.]+)", output)
    assert p99 is not None and rate is not None, output
    return float(rate[1]), float(p99[1]) * {"us": 0.001, "ms": 1.0, "s": 1000.0}[p99[2]]


def while_storing(cluster: Cluster, file: Path, url: str) -> float:
    """Return the p99 GET latency in milliseconds while the node stores a file at full speed."""
    other = random_file(file.with_name("other.bin"), file.stat().st_size)
    storing = threading.Thread(target=cli, args=(cluster, 0, "store", str(other)))
    storing.start()
    try:
        return wrk(url, 4, 1)[1]
    finally:
        storing.join()


def idle_mib(node: int, url: str) -> float:
    """Return the memory that idle connections, after one request each, add to the node and its child processes."""
    host, _, port = url.partition("://")[2].partition(":")
    before = peak_mib(node)
    clients = [socket.create_connection((host, int(port)), 10) for _ in range(IDLE)]
    try:
        for client in clients:
            client.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        for client in clients:
            client.recv(1000)
        return peak_mib(node) - before
    finally:
        for client in clients:
            client.close()


def unused(bench: Bench) -> None:
    """Measure what an unused gateway adds to a node's startup time and memory."""
    start, start_without, memory, memory_without = [], [], [], []
    for _ in range(5 * bench.runs):
        for options, times, sizes in ((ANONYMOUS_READ, start, memory), ({}, start_without, memory_without)):
            with bench.run_dir() as run_dir:
                node = Cluster(run_dir, 1, **options)[0].start()
                times.append(1000 * node.ready_s)
                sizes.append(node.memory() / MIB)
                node.stop()
    bench.add(BenchRow("start to READY with an HTTP gateway", "ms", start, None, "without", start_without))
    bench.add(BenchRow("memory with an HTTP gateway, unused", "MiB", memory, None, "without", memory_without))
