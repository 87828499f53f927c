"""One seed of `--accidents`: small disks, one accident at a time, and the claims of `status` and `df` in between."""

import contextlib
import io
import itertools
import logging
import math
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import gevent

from devtools.sim import workload
from devtools.sim.advice import Operator, advice_of_doctor, advice_of_status, reload
from devtools.sim.census import Losses
from devtools.sim.cluster import HOUR_S, MINUTE_S, Cluster, pass_time, until
from devtools.sim.machines import MIB, Machine
from devtools.sim.runner import fail
from devtools.sim.themes import Layout, choose
from devtools.sim.workload import BUCKET, LEAF_BYTES, QUORUM, Item, Unanswered
from p2pfs import errors
from p2pfs.admin.status_verbs import Status

log = logging.getLogger("sim")

POLL_S, STALE_POLLS = 2.0, 4
"""`status` and `df` may lag behind the disks for this many polls."""
OUT_AFTER_S, GC_GRACE_S = 11 * MINUTE_S, 25 * HOUR_S
DF_MARGIN = 0.95
"""The share of what `df` promises that must fit. The rest is for branches and maps."""
STEPS = {
    "fill": 3, "remove": 1, "convert": 3, "fill_by_other_program": 1, "pull_disk": 2, "lose_disks": 4, "move_disks": 2,
    "crash": 1, "back_up": 1, "restore_backup": 3, "lose_data_dir": 2, "reinstall": 2, "lose_machine": 2,
}
"""How often each is chosen. Each names a method of `Accidents`."""


def _polls() -> Iterator[None]:
    """Yield again and again, while time passes ever faster, up to some days."""
    for jump_s in (0, 0, 0, MINUTE_S, OUT_AFTER_S, OUT_AFTER_S, HOUR_S, *[GC_GRACE_S] * 4):
        if jump_s:
            pass_time(jump_s)
        for _ in range(STALE_POLLS + 2):
            yield
            gevent.sleep(POLL_S)


class Accidents:
    """Any four consecutive seeds have one and three machines, with and without parity.

    A step that the promises do not allow is left out, so every loss is a fault of p2pfs.
    """

    def __init__(self, folder: Path, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        leaves, losses = rng.choice([(2, 1), (4, 2)] if seed % 2 else [(2, 1), (3, 1), (3, 2), (4, 2)])
        disks = rng.choices([2, 2, 3], k=3) if seed % 2 else [max(4, leaves + losses) + rng.choice([0, 0, 1])]
        self._layout = Layout(tuple(disks), leaves, losses, has_parity=seed % 4 < 2)
        self._cluster = cluster = Cluster(folder, "node-", **self._layout.options)
        self._promises, self._operator = cluster.promises, Operator(cluster, rng, self._remove)
        self._items: list[Item] = []
        self._numbers = itertools.count(1)
        self._backups: dict[Machine, Callable[[], None]] = {}

    def run(self, steps: Sequence[str] = ()) -> None:
        """Install, store, take these steps or four random ones, and check everything after a garbage collection."""
        weights = STEPS | ({} if len(self._layout.disks) > 1 else {"lose_machine": 0})
        steps = steps or [choose(weights, self._rng) for _ in range(4)]
        for step in ("install", "fill", *steps, "collect"):
            log.info("=== %s", step)
            getattr(self, f"_{step}")()
            self._promises.check("kept", f"the step was {step}")
            self._settle()

    # --- checks --------------------------------------------------------------------------------------

    def _statuses(self) -> list[Status]:
        for machine in (it for it in self._cluster if it.process.error):
            fail("starts", f"{machine} has exited: {machine.process.error}")
        return [it.ask("status") for it in self._cluster.running]

    def _settle(self) -> None:
        """Follow the advice until all nodes are healthy, and that is true."""
        lies, asks_doctor = 0, self._rng.random() < 0.4
        for _ in _polls():
            statuses = self._statuses()
            if unwell := [it for it in statuses if it.verdict != "healthy"]:
                lies = 0
                self._operator.follow(advice for it in unwell for advice in advice_of_status(it))
            elif lie := self._untrue(statuses):
                if (lies := lies + 1) > STALE_POLLS:
                    fail(lie[0], f"status is healthy, but {lie[1]}")
            elif asks_doctor:
                asks_doctor = False
                self._operator.follow(advice_of_doctor(self._cluster[0]), is_patient=False)
            else:
                return
        fail("heals", str([f"{it.node} is {it.verdict}: {it.reasons}" for it in statuses]))

    def _untrue(self, statuses: list[Status]) -> tuple[str, str] | None:
        """Return the check that `healthy` fails now, with the evidence. If there is none, it becomes the promise."""
        cluster, census, losses = self._cluster, self._promises.census, self._layout.losses
        if absent := [it for it in cluster if not it.is_running or it.mounted != it.bays]:
            return "noticed", f"{absent} are down or lack a disk"
        while self._operator.spare:
            cluster.drives.remove(self._operator.spare.pop())
        by_stripes = [it.stripes.survival.nodes for it in statuses if it.stripes and it.stripes.survival]
        claim = Losses(losses, min(losses, len(cluster.machines) - 1, self._promises.most_nodes, *by_stripes))
        for it in self._promises.all:
            if not (survival := census.survival(it.blocks)).covers(claim):
                return "redundant", f"{it.name} survives {survival}, not {claim}\n{census.describe(it.blocks)}"
        self._promises.raise_to(claim, "a healthy status", is_binding=True)
        machine = self._any_machine()
        try:
            for item in self._items:
                workload.read(machine, item)
        except (errors.P2pfsError, Unanswered) as error:
            return "readable", f"at {machine}, {error!r}"
        return ("writable", refusal) if (refusal := self._store(LEAF_BYTES * 3 // 2)) else None

    # --- content -------------------------------------------------------------------------------------

    def _store(self, size: int) -> str:
        """Store a pin or an object. Return why that was refused, or an empty string."""
        machine, losses = self._rng.choice(self._cluster.running), QUORUM
        prefix = f"s3://{BUCKET}/" if self._rng.random() < 0.3 else ""
        item = Item(f"{prefix}file-{next(self._numbers)}", self._rng.randbytes(size))
        try:
            if item.path:
                workload.require(machine, "PUT", item.path, item.content)
                cid = machine.ask("stat", item.name).cid
            else:
                receipt = machine.ask("store", io.BytesIO(item.content), name=item.name)
                cid, (disks, nodes) = receipt.cid, (receipt.survives or [receipt.replicas - 1] * 2)[:2]
                losses = Losses(max(disks, QUORUM.disks), nodes)
        except (errors.P2pfsError, Unanswered) as error:
            log.info("--- %s", refusal := f"{machine} refuses {size} bytes: {error!r}")
            return refusal
        item.promise = self._promises.make(item.name, cid, losses, len(self._promises.lost))
        self._items.append(item)
        return ""

    def _store_some(self) -> None:
        for size in self._rng.sample([900, 50_000, LEAF_BYTES, 3 * LEAF_BYTES - 7, 1_380_720, 6 * LEAF_BYTES], 2):
            self._store(size)

    def _linger(self) -> None:
        """Do nothing about a fault for a while, and go on storing."""
        seconds = self._rng.choice([0, 1.5, 5, OUT_AFTER_S, GC_GRACE_S])
        (gevent.sleep if seconds < MINUTE_S else pass_time)(seconds)
        self._store_some()

    def _fill(self) -> None:
        """Store a share of what `df` says fits, and perhaps more, until a store is refused."""
        size, share = 2 * self._layout.leaves * LEAF_BYTES, self._rng.choice([0.5, 0.7, 0.85, 1, 2])
        fits, stored, refusals = self._cluster[0].ask("room").fits, 0, 0
        # Placement is random: with n blocks, a node's share deviates by up to half the root of n. Allow thrice that.
        least = DF_MARGIN * fits - 1.5 * math.sqrt(fits / LEAF_BYTES) * LEAF_BYTES
        while stored + size <= share * fits or share > 1:
            if not (refusal := self._store(size)):
                stored, refusals = stored + size, 0
            elif stored + size > least:
                return
            elif (refusals := refusals + 1) > STALE_POLLS:
                fail("df", f"df has promised {fits} bytes, but after {stored}, {refusal}")
            else:
                gevent.sleep(POLL_S)

    def _remove(self, share: float = 0.0) -> None:
        """A removal that fails may still have happened."""
        machine, share = self._cluster.running[0], share or self._rng.choice([0.2, 0.5])
        for item in self._rng.sample(self._items, round(share * len(self._items))):
            self._items.remove(item)
            self._promises.withdraw(item.promise)
            with contextlib.suppress(errors.P2pfsError):
                workload.send(machine, "DELETE", item.path) if item.path else machine.ask("remove", item.name)

    def _convert(self) -> None:
        """Convert everything. If that has to wait, follow the advice meanwhile."""
        layout, machine = self._layout, self._cluster[0]
        policy = f"--replicas={layout.losses + 1}"
        if (self._rng.random() < 0.75) != layout.has_parity:
            policy = f"--parity={layout.code}"
            self._promises.limit_nodes(1)
        for _ in _polls():
            log.info("--- %s: %s", policy, done := machine.cli("--timeout=3s", "convert", "--wait", policy, code=None))
            if not done.code:
                self._promises.raise_to(Losses(layout.losses), "the end of a conversion", is_binding=True)
                self._promises.check("converted", "the conversion has ended")
            if done.code != errors.DeadlinePassed.exit_code:
                return
            self._operator.follow(advice_of_status(machine.ask("status")), is_patient=False)
        fail("converted", f"the conversion does not end: {machine.ask('status').reasons}")

    def _collect(self) -> None:
        """Give the collector the chance to take what it should not."""
        pass_time(GC_GRACE_S)
        for machine in self._cluster:
            machine.cli("gc", code=None)

    # --- disks ---------------------------------------------------------------------------------------

    def _any_machine(self) -> Machine:
        return self._rng.choice(self._cluster.machines)

    def _fill_by_other_program(self) -> None:
        drive = self._rng.choice([*self._any_machine().bays.values()])
        drive.ballast_bytes += drive.free_bytes
        self._linger()

    def _pull_disk(self) -> None:
        machine = self._any_machine()
        machine.pull(self._rng.choice([*machine.bays.values()]))
        if self._rng.random() < 0.3:
            machine.crash()
            self._operator.start(machine)
        self._linger()

    def _lose_disk(self, machine: Machine) -> None:
        """Its bay stays in the configuration."""
        if self._promises.allow(Losses(1)) and len(machine.mounted) > 1:
            machine.pull(drive := self._rng.choice([*machine.mounted.values()]))
            log.info("--- %s dies", drive.name)
            self._cluster.drives.remove(drive)
            self._promises.count_loss(is_machine=False)

    def _lose_disks(self) -> None:
        for _ in range(self._rng.randint(1, self._layout.losses)):
            self._lose_disk(self._any_machine())
        self._linger()

    def _move_disks(self) -> None:
        """Mount two drives at each other's paths, or one of them at a new path."""
        machine, is_stopped, is_swap = self._any_machine(), self._rng.random() < 0.5, self._rng.random() < 0.6
        if is_stopped:
            machine.stop()
        (bay, first), (other_bay, second) = self._rng.sample([*machine.bays.items()], 2)
        for drive in (first, second):
            machine.pull(drive)
        if not is_swap:
            del machine.bays[bay]
        machine.bays |= {other_bay: first, bay if is_swap else machine.new_bay(): second}
        for drive in (first, second):
            machine.insert(drive)
        if is_stopped:
            self._operator.start(machine)
        elif not is_swap:
            reload(machine)
        self._linger()

    # --- machines ------------------------------------------------------------------------------------

    def _install(self) -> None:
        sizes = [self._rng.choices([8, 10, 12, 16, 20], k=it) for it in self._layout.disks]
        if self._rng.random() < 0.5:
            self._rng.choice(sizes)[-1] = 4
        log.info("--- disks of %s MiB, %s, %s", sizes, self._layout.code, self._layout.options)
        for own in sizes:
            self._cluster.add_machine([it * MIB for it in own])
        self._promises.limit_nodes(min(len(sizes) - 1, 1 if self._layout.has_parity else 2))
        until(lambda: all(it.members["alive"] == len(sizes) for it in self._statuses()), "the nodes have met")
        self._cluster.create_bucket(BUCKET)
        self._store_some()
        self._back_up()

    def _crash(self) -> None:
        """If there are other nodes, it stays down until they advise starting it."""
        (machine := self._any_machine()).crash()
        if not self._cluster.running:
            self._operator.start(machine)
        self._linger()

    def _back_up(self) -> None:
        self._backups = {it: it.system.back_up() for it in self._cluster}
        self._store_some()

    def _lose_system_disk(self) -> Machine:
        """A single machine is stopped first: its disks may lack the last second of metadata."""
        machine = self._any_machine()
        self._cluster.await_voters()
        until(lambda: not machine.system.blocks, "the blocks have left data_dir", HOUR_S)
        log.info("--- %s loses its system disk", machine)
        machine.stop() if len(self._cluster.machines) == 1 or self._rng.random() < 0.5 else machine.crash()
        machine.system.wipe()
        return machine

    def _restore_backup(self) -> None:
        if (machine := self._lose_system_disk()) in self._backups:
            self._backups[machine]()
        self._operator.start(machine)

    def _lose_data_dir(self) -> None:
        self._operator.start(self._lose_system_disk())

    def _reinstall(self) -> None:
        """Start a machine as a new node, and then give it its old disks. They may have the last copy of some blocks."""
        machine = self._lose_system_disk()
        if others := self._cluster.running:
            if self._rng.random() < 0.5:
                self._lose_disk(self._rng.choice(others))
            self._promises.count_loss(is_machine=True)  # the cluster may do without the old disks
        self._backups.pop(machine, None)
        del machine.options["node.id"]
        bays, machine.bays = machine.bays, {}
        self._operator.start(machine)
        machine.bays = bays
        reload(machine) if self._rng.random() < 0.5 else self._operator.start(machine)

    def _lose_machine(self) -> None:
        """A machine burns with its disks, and a new one joins."""
        if self._promises.allow(Losses(0, nodes=1)):
            self._cluster.await_voters()
            (machine := self._any_machine()).crash()
            self._cluster.remove_machine(machine)
            self._promises.count_loss(is_machine=True)
            self._linger()
            self._cluster.add_machine([it.size_bytes for it in machine.bays.values()])
