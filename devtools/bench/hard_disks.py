"""Benchmarks on simulated hard disks (`devtools/harness/slow_disk.py`). They need root."""

import contextlib
import io
import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal
from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.processes import MIB, Cost
from devtools.harness.slow_disk import BYTES_PER_S, SEEK_S, Counts, SlowDisk
from p2pfs import Client
from p2pfs.disks.datadir import sync_file_system

SLOWDOWN = 4
"""Two cores cannot both simulate and feed four disks at full speed, so `hdds_slow` and `hang` use slower ones."""
HANG_PROBES = 8
IDLE_S = 1.0


class Run(NamedTuple):
    """One transfer of `size` bytes, and what each disk did for it."""

    size: int
    cost: Cost
    counts: list[Counts]

    @property
    def rate(self) -> float:
        """The speed in MB/s."""
        return self.size / 1e6 / self.cost.seconds

    @property
    def note(self) -> str:
        """The seeks, and how much of the time the disks were busy. If that is low, something else was the limit."""
        busy = sum(it.busy_s for it in self.counts) / len(self.counts) / self.cost.seconds
        return f"{sum(it.seeks for it in self.counts) * MIB / self.size:.2f} seeks a block, disks {busy:.0%} busy"


@contextlib.contextmanager
def _cluster(
    folder: Path, nodes: int, disks_each: int, slowdown: int, **options: str
) -> Iterator[tuple[Cluster, list[SlowDisk]]]:
    """Yield nodes with simulated disks. A single node keeps one replica, and several nodes keep two."""
    with contextlib.ExitStack() as stack:
        disks = [
            stack.enter_context(SlowDisk(folder / f"disk{number}", 2**40, SEEK_S * slowdown, BYTES_PER_S / slowdown))
            for number in range(nodes * disks_each)
        ]
        replicas = str(min(2, nodes))
        cluster = Cluster(folder, nodes, **{"cluster__replicas": replicas, "cluster__write_quorum": replicas} | options)
        for number, node in enumerate(cluster):
            node.options["storage.disks"] = ",".join(str(disk.path) for disk in disks[number::nodes])
        stack.enter_context(cluster)
        for disk in disks:
            stack.callback(disk.resume)
        yield cluster, disks


def _counts_if_idle(disks: Sequence[SlowDisk]) -> list[Counts] | None:
    """A node writes its metadata to the disks after it starts and after a store. That is no part of a transfer."""
    counts = [disk.counts() for disk in disks]
    time.sleep(IDLE_S)
    return counts if counts == [disk.counts() for disk in disks] else None


def _transfer(cluster: Cluster, disks: Sequence[SlowDisk], size: int, *args: str) -> Run:
    before = wait_until(lambda: _counts_if_idle(disks), 60, "the disks are idle")
    cost = cli(cluster, 0, *args)
    return Run(size, cost, [disk.counts().since(it) for disk, it in zip(disks, before, strict=True)])


def _store(cluster: Cluster, disks: Sequence[SlowDisk], size: int, name: str = "data.bin") -> Run:
    return _transfer(cluster, disks, size, "store", str(random_file(cluster.folder / name, size)))


def _store_and_get(bench: Bench, size: int, disks_each: int, slowdown: int, nodes: int = 1) -> tuple[Run, Run]:
    bench.warm()
    with bench.run_dir() as folder, _cluster(folder, nodes, disks_each, slowdown) as (cluster, disks):
        store = _store(cluster, disks, size)
        return store, _transfer(cluster, disks, size, "get", "data.bin", "-o", str(folder / "back"))


def _row(what: str, runs: Sequence[Run]) -> BenchRow:
    return BenchRow(
        what, "MB/s", [it.rate for it in runs], cpu_s=[it.cost.cpu_s * 2**30 / it.size for it in runs], cpu_per="GiB",
        node_mib=max(it.cost.daemon_mib for it in runs), note=runs[-1].note,
    )


def _compare(bench: Bench, slowdown: int) -> list[Run]:
    """Add the rows for one disk and for four, and return the stores to one."""
    size, speed = bench.size // slowdown, f"{BYTES_PER_S / slowdown / 1e6:.0f} MB/s"
    ones = [_store_and_get(bench, size, 1, slowdown) for _ in range(bench.runs)]
    fours = [_store_and_get(bench, max(size, bench.size), 4, slowdown) for _ in range(bench.runs)]
    for index, verb in enumerate(("store", "get")):
        bench.add(_row(f"one disk of {speed}: {verb}", [it[index] for it in ones]))
        bench.add(_row(f"four disks of {speed}: {verb}", [it[index] for it in fours]))
        ratios = [four[index].rate / one[index].rate for one, four in zip(ones, fours, strict=True)]
        bench.add(BenchRow(f"four against one: {verb}", "times", ratios, Goal(">=", 3)))
    return [store for store, _ in ones]


def hdds(bench: Bench) -> None:
    """Store and get a file on one hard disk, and on four."""
    stores = _compare(bench, 1)
    shares = [it.rate * 1e6 / BYTES_PER_S for it in stores]
    bench.add(BenchRow("one disk: store against its sequential speed", "times", shares, Goal(">=", 0.6)))
    groups = [it.size / MIB / max(1, it.counts[0].syncs) for it in stores]
    bench.add(BenchRow("one disk: blocks for each flush of its cache", "blocks", groups, Goal(">=", 8)))


def hdds_slow(bench: Bench) -> None:
    """Like `hdds`, with disks so slow that the CPU is not the limit."""
    _compare(bench, SLOWDOWN)


def hdd_nodes(bench: Bench) -> None:
    """Store and get a file on three nodes with one hard disk each."""
    runs = [_store_and_get(bench, bench.size // 2, 1, 1, nodes=3) for _ in range(bench.runs)]
    for index, verb in enumerate(("store", "get")):
        bench.add(_row(f"three nodes, a disk each, two replicas: {verb}", [it[index] for it in runs]))


def hdd_repair(bench: Bench) -> None:
    """Replace one of four slow disks with an empty one, and let the node fill it with the default settings."""
    for title, options in (("two replicas", {"cluster__replicas": "2"}), ("3+1", {"cluster__parity": "3+1"})):
        starts, shares, notes = zip(*(_repair(bench, options) for _ in range(bench.runs)), strict=True)
        bench.add(BenchRow(f"new disk, {title}: first block after the start", "s", list(starts), Goal("<=", 10)))
        bench.add(BenchRow("  against its sequential speed", "times", [*shares], Goal(">=", 0.6), note=notes[-1]))


def _repair(bench: Bench, options: dict[str, str]) -> tuple[float, float, str]:
    def await_share(share: float) -> tuple[float, float, list[Counts]]:
        while (filled := _used_bytes(node, new.path)) <= share * lost_bytes:
            assert time.monotonic() < started + 600, node.status()["reasons"]
            time.sleep(0.25)
        return time.monotonic(), filled, [it.counts() for it in disks]

    with bench.run_dir() as folder, _cluster(folder, 1, 4, SLOWDOWN, **options) as (cluster, disks):
        node, new = cluster[0], disks[0]
        _store(cluster, disks, bench.size)
        lost_bytes = _used_bytes(node, new.path)
        node.stop()
        for it in new.path.iterdir():
            shutil.rmtree(it) if it.is_dir() else it.unlink()
        (new.path / "new").mkdir()
        node.options["storage.disks"] = ",".join(map(str, [new.path / "new", *(it.path for it in disks[1:])]))
        started = time.monotonic()
        node.start()
        (begin, first, before), (end, last, after) = await_share(0), await_share(0.8)
    busy = ", ".join(f"{b.since(a).busy_s / (end - begin):.0%}" for a, b in zip(before, after, strict=True))
    return begin - started, (last - first) / (end - begin) / new.bytes_per_s, f"busy, the new one first: {busy}"


def _used_bytes(node: Node, mount: Path) -> int:
    with Client(str(node.control)) as client:
        return sum(it.used_bytes for it in client.disks(cluster=False) if Path(it.path).is_relative_to(mount))


def hang(bench: Bench) -> None:
    """Store on four disks, one of which stops answering."""
    kept, longest, threads = [], [], []
    for _ in range(bench.runs):
        with bench.run_dir() as folder, _cluster(folder, 1, 4, SLOWDOWN) as (cluster, disks):
            healthy = _store(cluster, disks, bench.size // 2)
            disks[0].hang()
            with ThreadPoolExecutor(HANG_PROBES) as pool:
                longest.append(max(pool.map(_request_timer(cluster[0]), range(4 * HANG_PROBES))))
            degraded = _store(cluster, disks[1:], bench.size * 3 // 8, "more.bin")
            kept.append(degraded.rate / 3 / (healthy.rate / 4))
            assert cluster[0].process is not None
            threads.append(len(os.listdir(f"/proc/{cluster[0].process.pid}/task")))
    bench.add(BenchRow("one of four disks hangs: longest request", "s", longest, Goal("<=", 5)))
    bench.add(BenchRow("after that: speed of each other disk", "times", kept, Goal(">=", 0.7)))
    bench.add(BenchRow("threads of the node", "", threads))


def _request_timer(node: Node) -> Callable[[int], float]:
    def store_block(number: int) -> float:
        data, begin = io.BytesIO(os.urandom(MIB)), time.monotonic()
        with Client(str(node.control)) as client:
            client.store(data, name=f"probe{number}")
        return time.monotonic() - begin

    return store_block


def hdd_small(bench: Bench) -> None:
    """Scrub four hard disks with objects of 4 KiB at 3+1, and fill a new one."""
    runs = [_small_objects(bench, bench.scaled(40_000)) for _ in range(bench.runs)]
    for index, what in enumerate(("scrub", "new disk")):
        bench.add(BenchRow(f"4 KiB objects, {what}", "blocks/s", [it[index] for it in runs]))


def _small_objects(bench: Bench, count: int) -> tuple[float, float]:
    """Return the blocks a second of a scrub and of a repair. Before each, the kernel forgets the blocks' content."""
    def slow_down() -> None:
        for disk in disks:
            disk.set_speed(0, 1e12)
            sync_file_system(str(disk.path))
            for path in {it.path for it in block_copies(disk.path)}:
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            disk.set_speed(SEEK_S, BYTES_PER_S)

    options = {"cluster__parity": "3+1", "cluster__replicas": "2"}
    with bench.run_dir() as folder, _cluster(folder, 1, 4, 1, **options) as (cluster, disks):
        node, new = cluster[0], disks[0]
        for disk in disks:
            disk.set_speed(0, 1e12)
        (source := folder / "source").mkdir()
        for number in range(count):
            (source / str(number)).write_bytes(os.urandom(4096))
        node.cli("store", str(source), timeout=3600)
        node.cli("audit", "--wait", timeout=3600)
        slow_down()
        (scrub,) = node.json("scrub", "--wait", timeout=3600)
        (lost,) = (it for it in node.json("disk", "ls") if it["path"] == str(new.path))
        node.stop()
        for it in new.path.iterdir():
            shutil.rmtree(it) if it.is_dir() else it.unlink()
        (new.path / "new").mkdir()
        slow_down()
        node.options["storage.disks"] = ",".join(map(str, [new.path / "new", *(it.path for it in disks[1:])]))
        node.start()
        wait_until(lambda: _used_bytes(node, new.path), 3600, "the repair begins")
        begin, first = time.monotonic(), _used_bytes(node, new.path)
        while (last := _used_bytes(node, new.path)) < 0.9 * lost["used_bytes"]:
            assert time.monotonic() < begin + 3600, node.status()["reasons"]
            time.sleep(0.25)
        return scrub["blocks"] / scrub["seconds"], (last - first) / 4096 / (time.monotonic() - begin)
