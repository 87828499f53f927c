"""S3 on one machine with four simulated hard disks at 2+2 (docs/internals/FIGURES.md). Needs root.

A figure is the rate that the disks allow: the bytes over the time that they have charged. They run at a third of their
speed, so that they are the limit, as on a machine with more cores.
"""

import contextlib
import functools
import os
import random
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import xxhash

from devtools.competitors.base import BUCKET, DISKS, Competitor
from devtools.competitors.minio import MinioDisks
from devtools.competitors.p2pfs_cluster import P2pfsDisks, PreviousDisks
from devtools.harness.cluster import free_port, wait_until
from devtools.harness.processes import MIB
from devtools.harness.slow_disk import BYTES_PER_S, SEEK_S, SlowDisk

JOB = "hard-disks"
SLOWDOWN = 3
NEW_DISK_BYTES, AGED_DISK_BYTES = 2**40, 3 * 2**30
"""What is written to a simulated disk takes memory."""
AGED_SHARE = 0.72
"""The loads then fill the disks from this share to about 0.88."""
AGING_ROUNDS = 3
"""Each deletes or overwrites a third of the objects."""
IDLE_S, CALM_S = 1.5, 25.0
"""Background work may begin only when clients have rested for a while. A node probes its disks even then."""


class Load(NamedTuple):
    """Objects of one size."""

    title: str
    objects: int
    size: int
    clients: int


LOADS = {
    "film": Load("256 MiB, one client", 1, 256 * MIB, 1),
    "backup": Load("16 MiB, five clients", 20, 16 * MIB, 5),
    "photos": Load("3 MB, four", 80, 3_000_000, 4),
    "pages": Load("300 kB, eight", 400, 300_000, 8),
    "notes": Load("20 kB, eight", 800, 20_000, 8),
}
COLUMNS = ("PUT", "GET", "GET, random order")


class P2pfsHard(P2pfsDisks):
    """The simulated disks are mounted at its directories."""

    name = "p2pfs"
    does = P2pfsDisks.does._replace(redundancy="2+2")
    has_tls = False
    replicas = 3


class PreviousHard(PreviousDisks, P2pfsHard):
    """The earlier release on them."""

    name = "previous"
    has_tls = False


class MinioHard(MinioDisks):
    """With its default for four drives."""

    name = "MinIO"
    has_tls = False

    def start_nodes(self) -> None:
        """Start the server."""
        self.ports = [free_port()]
        self._start_servers([f"{self.folder}/disk-{number}/drive" for number in range(DISKS)])

    def free_deleted(self) -> None:
        """It empties its trash only every five minutes."""
        for path in self.folder.glob("disk-*/drive/.minio.sys/tmp/.trash/*"):
            shutil.rmtree(path, ignore_errors=True)


SYSTEMS: dict[str, type[Competitor]] = {"p2pfs": P2pfsHard, "minio": MinioHard, "previous-disks": PreviousHard}


class Machine:
    """A running system, and its disks."""

    def __init__(self, system: Competitor, disks: Sequence[SlowDisk]) -> None:
        self._system, self._disks = system, disks
        self._random = os.urandom(max(it.size for it in LOADS.values()))
        self._digests: dict[str, int] = {}

    def put(self, key: str, size: int) -> None:
        """Store new content. Every page of it differs from all others."""
        body, tag = bytearray(self._random[:size]), os.urandom(8)
        for number, byte in enumerate(tag):
            body[number::4096] = bytes([byte]) * len(range(number, size, 4096))
        self._digests[key] = xxhash.xxh3_64_intdigest(body)
        self._expect("PUT", key, 200, bytes(body))

    def get(self, key: str) -> None:
        """Read and compare an object."""
        if xxhash.xxh3_64_intdigest(self._expect("GET", key, 200)) != self._digests[key]:
            raise RuntimeError(f"{key} differs from what was stored")

    def _expect(self, method: str, key: str, status: int, body: bytes = b"") -> bytes:
        if (response := self._system.request(method, f"{BUCKET}/{key}", body)).status != status:
            raise RuntimeError(f"{method} {key}: {response.status} {response.body[:300]!r}")
        return response.body

    def age(self) -> None:
        """Fill the disks with a mix of the sizes, and replace random objects. The disks charge nothing meanwhile."""
        chance, sizes = random.Random(1), list[int]()
        mix = [it.size for it in LOADS.values() if it.objects > 1 for _ in range(min(it.objects, 100))]
        usable = sum(os.statvfs(it.path).f_bavail * os.statvfs(it.path).f_frsize for it in self._disks) / 2
        while sum(sizes) < AGED_SHARE * usable:
            sizes.append(chance.choice(mix))
        self._each(8, lambda it: self.put(f"old/{it}", sizes[it]), range(len(sizes)))
        for _ in range(AGING_ROUNDS):
            chosen = chance.sample(range(len(sizes)), len(sizes) // 3)
            deleted, overwritten = chosen[len(chosen) // 4 :], chosen[: len(chosen) // 4]
            self._each(8, lambda it: self._expect("DELETE", f"old/{it}", 204), deleted)
            for some in (overwritten, deleted):
                self._free_deleted()
                self._each(8, lambda it: self.put(f"old/{it}", sizes[it]), some)
        self._free_deleted()

    def _free_deleted(self) -> None:
        self._system.free_deleted()
        self._finish_background_work()  # as in the months that aging takes

    def _finish_background_work(self) -> None:
        self._set_speed(0, 1e12)
        wait_until(lambda: self._moved_bytes(CALM_S) < MIB, 600, "the disks are idle")

    def measure(self, loads: Sequence[Load]) -> Iterator[list[float]]:
        """Yield the MB/s of each load in the COLUMNS. All are written before the first is read, with cold caches."""
        keys = {it: [f"{it.size}/{number:04}" for number in range(it.objects)] for it in loads}
        puts_s = []
        for load in loads:
            puts_s.append(self._charged_s(load.clients, functools.partial(self.put, size=load.size), keys[load]))
            self._finish_background_work()
        for load, put_s in zip(loads, puts_s, strict=True):
            orders = keys[load], random.Random(2).sample(keys[load], load.objects)
            gets_s = [self._charged_s(load.clients, self.get, it, is_cold=True) for it in orders]
            yield [load.objects * load.size / 1e6 / it for it in (put_s, *gets_s)]

    def _charged_s(self, clients: int, request: Callable[[str], None], keys: list[str], is_cold: bool = False) -> float:
        self._set_speed(0, 1e12)
        wait_until(lambda: not self._moved_bytes(IDLE_S), 300, "the disks are idle")
        if is_cold:
            Path("/proc/sys/vm/drop_caches").write_text("3")
        self._set_speed(SEEK_S * SLOWDOWN, BYTES_PER_S / SLOWDOWN)
        before = [it.counts() for it in self._disks]
        self._each(clients, request, keys)
        busy_s = [it.counts().since(old).busy_s for it, old in zip(self._disks, before, strict=True)]
        return statistics.mean(busy_s) / SLOWDOWN

    def _set_speed(self, seek_s: float, bytes_per_s: float) -> None:
        for disk in self._disks:
            disk.set_speed(seek_s, bytes_per_s)

    def _moved_bytes(self, seconds: float) -> int:
        os.sync()
        counts = [it.counts() for it in self._disks]
        time.sleep(seconds)
        moved = [it.counts().since(old) for it, old in zip(self._disks, counts, strict=True)]
        return sum(it.read_bytes + it.written_bytes for it in moved)

    @staticmethod
    def _each(clients: int, request: Callable[..., object], items: Sequence[object]) -> None:
        with ThreadPoolExecutor(clients) as threads:
            list(threads.map(request, items))


@contextlib.contextmanager
def machine(system: type[Competitor], is_aged: bool) -> Iterator[Machine]:
    """Start a system on new disks."""
    with tempfile.TemporaryDirectory(prefix="p2pfs-hard-") as folder, contextlib.ExitStack() as stack:
        size = AGED_DISK_BYTES if is_aged else NEW_DISK_BYTES
        disks = [stack.enter_context(SlowDisk(Path(folder, f"disk-{it}"), size, 0, 1e12)) for it in range(DISKS)]
        yield Machine(stack.enter_context(system(Path(folder))), disks)


def compare(systems: Sequence[type[Competitor]], loads: Sequence[Load], ages: Sequence[str]) -> None:
    """Print a table for each system and age."""
    for age in ages:
        for system in systems:
            print(f"\n| {system.name}, {age}: MB/s | {' | '.join(COLUMNS)} |\n{'|---' * (1 + len(COLUMNS))}|")
            with machine(system, age == "aged") as running:
                if age == "aged":
                    running.age()
                for load, rates in zip(loads, running.measure(loads), strict=True):
                    print(f"| {load.title} | {' | '.join(f'{it:.3g}' for it in rates)} |", flush=True)
