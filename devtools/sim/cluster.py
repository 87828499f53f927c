"""Machines that form a cluster, and the ways to let time pass for them."""

import contextlib
import gc
import itertools
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import gevent

from devtools.harness.s3 import make_key
from devtools.sim.drives import Drive
from devtools.sim.loop import LOOP
from devtools.sim.machines import LARGE, Machine
from devtools.sim.network import NETWORK
from devtools.sim.promises import Promises
from devtools.sim.runner import fail
from p2pfs import errors
from p2pfs.admin.status_verbs import Status
from p2pfs.ledger.raft.voter_selection import target_voter_count

log = logging.getLogger("sim")


MINUTE_S, HOUR_S, DAY_S = 60.0, 3600.0, 86400.0
POLL_S, MAX_POLLED_S = 1.0, 300.0
AWAKE_S = 4.0
"""How long the machines run after each jump of the clock."""


def pass_time(seconds: float) -> None:
    """Let a long time pass in one jump. Its heartbeats and polls are left out, but every timer sees all of it."""
    log.info("--- %g minutes pass", seconds / MINUTE_S)
    LOOP.skip(seconds)
    gevent.sleep(AWAKE_S)
    gc.collect()


def until[T](condition: Callable[[], T], what: str, seconds: float = 60.0, check: str = "ends") -> T:
    """Return the condition's value once it is true. An error of p2pfs counts as false. Fails `check` after `seconds`.

    Of more than five minutes, most pass in jumps.
    """
    reason: object = ""
    for poll in range(1, 1 + round(min(seconds, MAX_POLLED_S) / POLL_S)):
        if seconds > MAX_POLLED_S and not poll % 30:
            pass_time((seconds - MAX_POLLED_S) * 30 * POLL_S / MAX_POLLED_S)
        try:
            if value := condition():
                return value
        except errors.P2pfsError as error:
            reason = error
        gevent.sleep(POLL_S)
    return fail(check, f"waited in vain until {what}. {reason}")


class Cluster:
    """Machines with one secret, each of which has all others as its seeds."""

    has_packs = True
    """Without this, new machines have the format of older versions."""

    def __init__(self, folder: Path, prefix: str = "", **options: str) -> None:
        """An option's name has two underscores in place of the dot."""
        self.machines: list[Machine] = []
        self.drives: list[Drive] = []
        """Those that were not destroyed, wherever they are."""
        self._has_met = False
        self.promises = Promises(self.drives, self._has_one_disk)
        self.options = {"cluster.secret": os.urandom(32).hex()} | _dotted(options)
        self._folder = folder
        self._names = (prefix + letter for letter in "abcdefghijklmnopqrstuvwxyz")

    def __getitem__(self, number: int) -> Machine:
        return self.machines[number]

    def __iter__(self) -> Iterator[Machine]:
        return iter(self.machines)

    @property
    def running(self) -> list[Machine]:
        """The machines whose node is ready, though it may be paused."""
        return [it for it in self.machines if it.is_running and it.process.is_ready]

    @property
    def part_time(self) -> list[Machine]:
        """The machines that are not always on."""
        return [it for it in self.machines if it.options.get("node.always_on") == "no"]

    def _has_one_disk(self) -> bool:
        if not self._has_met:  # a machine that crashed before any had met it leaves the first one single
            self._has_met = any(len(it.engine.cluster.membership.snapshot()) > 1 for it in self.running)
        if (len(self.machines) > 1 and self._has_met) or not self.machines or self[0] not in self.running:
            return False
        return sum(it.is_writable and not it.queue.stalled_s for it in self[0].engine.disk_manager.disks.disks) < 2

    # --- hardware ------------------------------------------------------------------------------------

    def add_machine(self, disks: int | Sequence[int] = 0, size_bytes: int = LARGE, **options: str) -> Machine:
        """Build a machine with a number of disks, or disks of these sizes, and start its node.

        Without disks, its blocks are on its system drive.
        """
        machine = Machine(self._folder, next(self._names), self.options | _dotted(options))
        self.machines.append(machine)
        self.drives.append(machine.system)
        machine.system.size_bytes = LARGE if disks else size_bytes
        for size in [size_bytes] * disks if isinstance(disks, int) else disks:
            self.add_drive(machine, size)
        if not self.has_packs:
            (machine.system.path / "format").write_text("1\n")
            os.utime(machine.system.path / "format", ns=(time.time_ns(),) * 2)
        self._set_seeds()
        machine.start()
        return machine

    def _set_seeds(self) -> None:
        for machine in self.machines:
            machine.options["cluster.seeds"] = ", ".join(it.address for it in self.machines if it is not machine)

    def add_drive(self, machine: Machine, size_bytes: int = LARGE, bay: Path | None = None) -> Drive:
        """See `Machine.add_drive`."""
        self.drives.append(drive := machine.add_drive(size_bytes, bay))
        return drive

    def remove_drive(self, machine: Machine, drive: Drive) -> None:
        """Take a drive away for good, and out of the configuration."""
        machine.pull(drive)
        del machine.bays[machine.bay_of(drive)]
        self.drives.remove(drive)

    def remove_machine(self, machine: Machine) -> None:
        """Take a stopped machine away for good, with its drives."""
        self.machines.remove(machine)
        for drive in machine.drives:
            self.drives.remove(drive)
        self._set_seeds()

    @contextlib.contextmanager
    def partition(self, side: Iterable[Machine]) -> Iterator[None]:
        """Cut some machines off from the others."""
        names = {it.name for it in side}
        others = [it.name for it in self.machines if it.name not in names]
        links = set(map(frozenset, itertools.product(names, others))) - NETWORK.cut
        NETWORK.cut |= links
        try:
            yield
        finally:
            NETWORK.cut -= links

    # --- the state -----------------------------------------------------------------------------------

    def create_bucket(self, name: str) -> None:
        """Create the access key of `Machine.s3`, and a bucket, and wait until the ledger has all its voters."""
        until(lambda: make_key(self[0].control) or True, "there is an access key")
        self[0].ask("create_bucket", name)
        self.await_voters()

    def await_voters(self) -> None:
        """Wait until the buckets survive as many machines as they can."""
        always_on = sum(it.options.get("node.always_on") != "no" for it in self.machines)
        count = target_voter_count(always_on) if always_on >= 3 else 1
        until(lambda: len(self[0].ask("status").ledger.voters) >= count, "the ledger has its voters", 300)

    def unsettled(self) -> str:
        """Return what some node is still busy with or complains about, or an empty string."""
        for machine in self.machines:
            try:
                if reason := _why_unsettled(machine.ask("status"), len(self.machines)):
                    return f"{machine.name}: {reason}"
            except errors.P2pfsError as error:
                return f"{machine.name}: {error}"
        return ""

    def settle(self) -> None:
        """Wait until all nodes are healthy and idle. Time passes ever faster, up to some days."""
        for jump_s in (0, 0, MINUTE_S, *[10 * MINUTE_S] * 4, HOUR_S, HOUR_S, *[DAY_S] * 4):
            if jump_s:
                pass_time(jump_s)
            for _ in range(3):
                if not (reason := self.unsettled()):
                    return
                gevent.sleep(2 * POLL_S)
        fail("heals", reason)


def _dotted(options: dict[str, str]) -> dict[str, str]:
    return {name.replace("__", "."): value for name, value in options.items()}


def _why_unsettled(status: Status, machines: int) -> str:
    if status.verdict != "healthy" or not status.audit.is_current or status.left_bytes:
        return f"it is {status.verdict}: {status.reasons}"
    if status.members["alive"] < machines:
        return f"it sees {status.members}"
    if status.conversions and status.conversions.pending:
        return f"it converts: {status.conversions}"
    return f"{status.temporary_bytes} bytes of copies are temporary" if status.temporary_bytes else ""
