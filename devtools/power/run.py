"""A series of power cuts on one layout and file system, with the checks after each."""

import collections
import contextlib
import itertools
import math
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.harness.block_copies import block_copies, pack_sizes
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import S3Client, make_key
from devtools.power.machines import GC_GRACE_S, TIMEOUT_S, Layout, Machine, Machines
from devtools.power.writers import BUCKET, WRITERS, DataLoss, small_files, succeeded
from p2pfs import Client

MOVED = "p2pfs_disk_moved_bytes_total"
GARBAGE_PER_DISK_BYTES = 4_000_000
"""Over a fifth of a pack, which large blocks may have filled."""
BACKGROUND_S = 4 * TIMEOUT_S
"""For a walk and the removal of thousands of blocks, on busy cores. They precede a compaction, or follow its cut."""
SYSTEM_DISK = "lost system disk"
"""The machine loses power, and its `data_dir` does not come back."""


def kinds_of_cuts(layout: Layout) -> list[tuple[str, str]]:
    """Return the pairs of what loses power, and during which work."""
    scopes = ["disk", "machine"] + ["cluster"] * (len(layout.disks) > 1)
    work = ["writes", "gc", "compaction", "start"] + ["repair"] * (layout.replicas > 1)
    work += ["drain"] * (layout.parity == "off" and any(layout.disks))
    return [*itertools.product(scopes, work), *[(SYSTEM_DISK, it) for it in ("writes", "gc") if any(layout.disks)]]


class Run:
    """The seed fixes the choices, but not how far the nodes have come at each cut."""

    def __init__(self, folder: Path, layout: Layout, file_system: str, seed: str) -> None:
        self.machines = Machines(folder, layout, file_system)
        self.figures = collections.Counter[str]()
        self.stage = "the first start"
        self._chance, self._replicas = random.Random(seed), layout.replicas
        self._writers = [
            kind(f"w{number}", self.machines.all[number % len(layout.disks)], sizes, self._chance.getrandbits(64))
            for number, (kind, sizes) in enumerate(WRITERS)
        ]
        self._pool = ThreadPoolExecutor(2 * len(WRITERS))

    def run(self, kinds: Sequence[tuple[str, str]], cuts: int) -> None:
        """Make every kind of cut once before repeating any. Raises DataLoss, TimeoutError, RuntimeError, NoDisk."""
        plan = [it for _ in range(0, cuts, len(kinds)) for it in self._chance.sample(kinds, len(kinds))][:cuts]
        with self._pool, self.machines:
            make_key(self.machines.all[0].node.control)
            succeeded(S3Client([self.machines.all[0].s3_port])("PUT", BUCKET))
            with self._writing():
                self._await_writes(4)
            for number, (scope, work) in enumerate(plan, 1):
                self.stage = f"cut {number}, of a {scope} during {work}"
                self._cut(scope, work)
                self._check()
                self.figures.update(["cuts", f"cuts of a {scope}", f"cuts during {work}"])
            self.figures["writes acknowledged"] = sum(it.acknowledged for it in self._writers)
            for counts in (disk.counts() for it in self.machines.all for disk in it.disks):
                self.figures.update({"disk writes lost": counts.lost_writes, "disk writes torn": counts.torn_writes})
        self.stage = "after the last cut"
        for node in self.machines.cluster:
            if "Traceback" in node.log():
                raise RuntimeError(f"{node.log_path.name} has a traceback")

    def _cut(self, scope: str, work: str) -> None:
        machines, chance = self.machines, self._chance
        machine = chance.choice([it for it in machines.all if it.listed or (work != "drain" and scope != SYSTEM_DISK)])
        begin = {
            "gc": self._begin_gc, "compaction": self._begin_compaction, "repair": self._begin_repair,
            "drain": self._begin_drain,
        }.get(work)
        has_begun = begin(machine) if begin else None
        with self._writing(is_slow=bool(begin)) as full_speed:
            if has_begun:
                wait_until(has_begun, BACKGROUND_S, f"the {work} begins")
                full_speed.set()
            else:
                self._await_writes(chance.randint(1, 3))
            if work == "start":
                self._begin_start(machine)
            if scope == "disk":
                machines.cut_disk(machine, chance.choice(machine.disks), chance)
            else:
                machines.cut_machines(machines.all if scope == "cluster" else [machine], chance)
        if scope == SYSTEM_DISK:
            machines.restore_data_dir(machine)
        machines.start_stopped()

    @contextlib.contextmanager
    def _writing(self, is_slow: bool = False) -> Iterator[threading.Event]:
        """Slow clients leave the CPU to background work, until the yielded event is set."""
        stop, full_speed = threading.Event(), threading.Event()
        if not is_slow:
            full_speed.set()
        jobs = [self._pool.submit(it.run, stop, full_speed) for it in self._writers]
        try:
            yield full_speed
        finally:
            stop.set()
            for job in jobs:
                job.result(2 * TIMEOUT_S)

    def _await_writes(self, count: int) -> None:
        goals = {it: it.acknowledged + count for it in self._writers}
        wait_until(lambda: all(it.acknowledged >= goal for it, goal in goals.items()), TIMEOUT_S, "all clients write")

    # --- the work that is interrupted; the result says whether it has changed a disk -------------------

    def _begin_gc(self, machine: Machine, size: int = 300_000) -> Callable[[], bool]:
        """The garbage is a directory of its own, so that its removal can be seen while others write."""
        def collect(client: Client) -> None:
            while not is_seen.is_set():  # a look at the disks from this thread could keep them busy after the cut
                client.gc()
                is_seen.wait(0.5)

        def has_begun() -> bool:
            if not is_seen.is_set() and not garbage <= _blocks(*folders):
                is_seen.set()
            return is_seen.is_set()

        is_seen = threading.Event()
        others = _blocks(*(folders := machine.listed or [machine.node.data_dir]))
        with machine.client() as client, small_files(self._chance.randbytes(size)) as source:
            client.store(source, name="garbage")
            garbage = _blocks(*folders) - others
            client.remove("garbage")
        time.sleep(GC_GRACE_S)
        self._pool.submit(_ask, machine, collect)
        return has_begun

    def _begin_compaction(self, machine: Machine) -> Callable[[], bool]:
        """Enough garbage joins the records of the writers for some pack to be cut."""
        def has_shrunk() -> bool:
            has_collected()  # which ends the collections: a pack is compacted only once it loses no more blocks
            before = dict(sizes)
            sizes.clear()
            sizes.update(it for folder in folders for it in pack_sizes(folder).items())
            return any(sizes.get(pack, 0) < size for pack, size in before.items())

        folders, sizes = machine.listed or [machine.node.data_dir], dict[Path, int]()
        with self._writing():
            self._await_writes(2)
        shares = math.ceil(len(self.machines.all) * len(folders) / self._replicas)
        has_collected = self._begin_gc(machine, shares * GARBAGE_PER_DISK_BYTES)
        return has_shrunk

    def _begin_repair(self, machine: Machine) -> Callable[[], bool]:
        """One disk loses half of its blocks."""
        self._await_healthy()
        folder = self._chance.choice(machine.listed or [machine.node.data_dir])
        lost = sorted(block_copies(folder))[::2]
        for copy in lost:
            with contextlib.suppress(FileNotFoundError):
                copy.unlink()
        self._pool.submit(_ask, machine, Client.audit)
        return lambda: not _blocks(folder).isdisjoint((folder, it.name) for it in lost)

    def _begin_drain(self, machine: Machine) -> Callable[[], bool]:
        folder = self._chance.choice(machine.listed)
        leaving, moved = _blocks(folder), machine.node.metric(MOVED)
        _ask(machine, lambda it: it.drain_disk(str(folder)))
        return lambda: not leaving <= _blocks(folder) and machine.node.metric(MOVED) > moved

    def _begin_start(self, machine: Machine) -> None:
        """Recover from a power cut, or from a kill, after which the page cache has files that the disk lacks."""
        if self._chance.random() < 0.5:
            machine.kill()
        else:
            self.machines.cut_machines([machine], self._chance)
        machine.node.start(wait=False)
        time.sleep(self._chance.uniform(0, 1.5) * machine.node.ready_s)

    # --- checks --------------------------------------------------------------------------------------

    def _check(self) -> None:
        machines = self.machines.all
        for machine in machines:
            with machine.client() as client:
                for disk in client.disks(cluster=False):
                    if disk.state in ("draining", "drained"):
                        client.drain_disk(disk.id, cancel=True)
        if len(machines) > 1:
            self._await_healthy()
            wait_until(lambda: len(set(map(_pins, machines))) == 1, TIMEOUT_S, "the catalogs are equal")
        self.figures["names read"] += sum(it.verify(self._chance.choice(machines)) for it in self._writers)
        self._await_healthy()
        for machine in machines:
            _ask(machine, lambda it: it.scrub(wait=True))
            kept = [it for disk in machine.disks for it in disk.path.glob("p2pfs/quarantine/*")]
            # The end of a torn write is no damage, and neither is the empty stand-in for a restored ledger.
            kept = [it for it in kept if it.stat().st_size or not it.name.startswith("ledger.sqlite")]
            if damaged := [str(it) for it in kept if ".pack-" not in it.name]:
                raise DataLoss(f"files were damaged: {damaged[:5]}")

    def _await_healthy(self) -> None:
        node = self.machines.all[0].node
        try:
            wait_until(lambda: node.status()["verdict"] == "healthy", BACKGROUND_S, "status is healthy")
        except TimeoutError as error:
            status = node.status()  # it also knows the parts of unfinished uploads, which no writer reads
            raise (DataLoss if status["verdict"] == "lost" else TimeoutError)(f"{error}: {status['reasons']}") from None


def _ask(machine: Machine, call: Callable[[Client], object]) -> None:
    with machine.client() as client:
        call(client)


def _blocks(*folders: Path) -> set[tuple[Path, str]]:
    return {(it.folder, it.name) for it in block_copies(*folders)}


def _pins(machine: Machine) -> frozenset[str]:
    with machine.client() as client:
        return frozenset(it.name for it in client.names())
