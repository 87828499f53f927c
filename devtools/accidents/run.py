"""One seed: its steps, and the checks of what `status` and `df` claim in between."""

from __future__ import annotations

import contextlib
import math
import random
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Any

from devtools.accidents.advice import Operator, advice_of_doctor, advice_of_status
from devtools.accidents.census import Losses
from devtools.accidents.content import BUCKET, Content, NotStored, Violation
from devtools.accidents.machines import COMMAND_S, GC_GRACE_S, Machine, Site, choose_layout
from devtools.chaos.drives import fill
from devtools.harness.cluster import wait_until
from devtools.harness.processes import MIB
from devtools.harness.s3 import make_key
from p2pfs import errors

LEAF = 256 * 1024
POLL_S = 0.25
STALE_S = 8.0
"""How long `status` and `df` may lag behind the disks."""
HEAL_S = 90.0
DF_MARGIN = 0.95
"""The share of what `df` promises that must fit. The rest is for branches, maps and the copy of the metadata."""
STEPS = {
    "fill": 3, "remove": 1, "convert": 3, "fill-by-other-program": 1, "pull-disk": 2, "lose-disks": 4, "move-disks": 2,
    "crash": 1, "back-up": 1, "restore-backup": 3, "lose-data-dir": 2, "reinstall": 2, "lose-machine": 2,
}
"""How often each is chosen. Each names a method of `Run`."""


def choose_steps(seed: int, count: int) -> list[str]:
    """Return the steps of a seed."""
    is_cluster = len(choose_layout(seed).disks_mib) > 1
    weights = {name: weight for name, weight in STEPS.items() if is_cluster or name != "lose-machine"}
    return random.Random(seed).choices([*weights], [*weights.values()], k=count)


class Run:
    """Methods raise Violation. A step that the promises do not allow is left out."""

    def __init__(self, site: Site, seed: int, say: Callable[[str], None]) -> None:
        self._site = site
        self._layout = site.layout
        self._seed = seed
        self._say = say
        self._rng = random.Random(seed)
        self._content = Content(site, seed)
        self._operator = Operator(site, self._content, random.Random(f"{seed} operator"), lambda it: say(f"  {it}"))

    def run(self, steps: Sequence[str]) -> None:
        """Install, store, take these steps, and check everything after a garbage collection."""
        for number, step in enumerate(["install", "fill", *steps, "finish"]):
            self._rng = random.Random(f"{self._seed} {number}")  # timing must not shift the choices of later steps
            self._say(f"step {number}: {step}")
            getattr(self, f"_{step.replace('-', '_')}")()
            self._content.check_promises("kept")
            self._settle()

    # --- checks --------------------------------------------------------------------------------------

    def _statuses(self) -> list[dict[str, Any]]:
        for machine in self._site.machines:
            if machine.node.process is not None and not machine.is_running:
                raise Violation("starts", f"{machine.name} has exited: {machine.node.log()[-600:]}")
        return [it.node.status() for it in self._site.running]

    def _settle(self) -> None:
        """Follow the advice until all nodes are healthy, and that is true."""
        begin = time.monotonic()
        healthy_since, asks_doctor = None, self._rng.random() < 0.4
        while True:
            statuses, now = self._statuses(), time.monotonic()
            if unwell := [it for it in statuses if it["verdict"] != "healthy"]:
                healthy_since = None
                if now > begin + HEAL_S:
                    status = unwell[0]
                    raise Violation("heals", f"{status['node']} stays {status['verdict']}: {status['reasons']}")
                self._operator.follow(advice for it in unwell for advice in advice_of_status(it))
            elif lie := self._untrue(statuses, is_final := now > (healthy_since or now) + STALE_S):
                healthy_since = healthy_since or now
                if is_final:
                    raise Violation(lie[0], f"status is healthy, but {lie[1]}")
            elif asks_doctor:
                asks_doctor = False
                self._operator.follow(advice_of_doctor(self._site.running[0]), is_patient=False)
            else:
                return
            time.sleep(POLL_S)

    def _untrue(self, statuses: list[dict[str, Any]], is_final: bool) -> tuple[str, str] | None:
        """Return the check that `healthy` fails now, with the evidence. If there is none, it becomes the promise."""
        for machine in self._site.machines:
            if not machine.is_running or len(machine.mounted) < len(machine.bays):
                return "noticed", f"{machine.name} is down or lacks a disk"
        self._operator.destroy_removed()
        nodes = min(self._layout.losses, len(self._site.machines) - 1, self._content.most_nodes)
        for status in statuses:
            nodes = min(nodes, ((status["stripes"] or {}).get("survival") or {"nodes": nodes})["nodes"])
        claimed, machine = Losses(self._layout.losses, nodes), self._rng.choice(self._site.machines)
        # A block that moves between drives may be missed. But frozen nodes notice nothing, so they first get time.
        with self._site.frozen() if is_final else contextlib.nullcontext():
            if evidence := self._content.shortfall(lambda _: claimed):
                return "redundant", evidence
        if evidence := self._content.unreadable(machine):
            return "readable", evidence
        self._content.promise(claimed, "a healthy status")
        try:
            self._content.store(machine, LEAF + LEAF // 2)
        except NotStored as error:
            return "writable", f"at {machine.name}, {error}"
        return None

    def _linger(self) -> None:
        """Do nothing about a fault for a while, and go on storing. No check depends on how far repair gets."""
        time.sleep(self._rng.choice([0, 1.5, 4]))
        self._store_some()

    # --- content -------------------------------------------------------------------------------------

    def _store(self, size: int) -> None:
        """Store a pin or an object. Objects go to one node, since each gateway is a process that is slow to start."""
        machine, is_object = self._rng.choice(self._site.running), self._rng.random() < 0.3
        self._content.store(self._site.running[0] if is_object else machine, size, is_object)

    def _store_some(self) -> None:
        for size in self._rng.sample([900, 50_000, LEAF, 3 * LEAF - 7, 5 * LEAF + 70_000, 6 * LEAF], 2):
            try:
                self._store(size)
            except NotStored as error:
                self._say(f"  refused: {error}")
        self._content.check_promises("kept")

    def _fits(self) -> int:
        with self._site.running[0].client() as client:
            return client.room().fits

    def _fill(self) -> None:
        """Store a share of what `df` says fits, and perhaps more, until a store is refused."""
        size, share, fits = self._layout.leaves * LEAF * 2, self._rng.choice([0.5, 0.7, 0.85, 1, 2]), self._fits()
        self._say(f"  {share:.0%} of the {fits / MIB:.1f} MiB that df promises")
        # Placement is random: with n blocks, a node's share deviates by up to half the root of n. Allow thrice that.
        least = DF_MARGIN * fits - 1.5 * math.sqrt(fits / LEAF) * LEAF
        stored, refused_at = 0, None
        while stored + size <= share * fits or share > 1:
            try:
                self._store(size)
                stored, refused_at = stored + size, None
            except NotStored as error:
                self._say(f"  refused after {stored / MIB:.1f} MiB: {error}")
                if stored + size > least:
                    return
                if time.monotonic() > (refused_at := refused_at or time.monotonic()) + STALE_S:
                    raise Violation("df", f"df promised {fits} bytes, but after {stored}, {error}") from None
                time.sleep(STALE_S / 4)

    def _remove(self) -> None:
        self._say(f"  {self._content.remove(self._site.running[0], self._rng, self._rng.choice([0.2, 0.5]))}")

    def _convert(self) -> None:
        """Convert everything. If that has to wait, follow the advice meanwhile."""
        to_parity = (self._rng.random() < 0.75) != self._layout.has_parity
        policy = f"--parity={self._layout.code}" if to_parity else f"--replicas={self._layout.losses + 1}"
        if to_parity:
            self._content.allow_stripes()
        end = time.monotonic() + HEAL_S
        while True:
            done = self._site.running[0].node.cli("--timeout=3s", "convert", "--wait", policy, check=False)
            self._say(f"  convert --wait {policy} -> {done.returncode}: {done.stdout}{done.stderr}")
            if not done.returncode:
                self._content.promise(Losses(self._layout.losses), "the end of a conversion")
                self._content.check_promises("converted")
                return
            if done.returncode != errors.DeadlinePassed.exit_code:
                return
            status = self._statuses()[0]
            if time.monotonic() > end:
                raise Violation("converted", f"the conversion does not end: {status['reasons']}")
            self._operator.follow(advice_of_status(status), is_patient=False)

    # --- disks ---------------------------------------------------------------------------------------

    def _any_machine(self) -> Machine:
        return self._rng.choice(self._site.machines)

    def _fill_by_other_program(self) -> None:
        bay, drive = self._rng.choice([*self._any_machine().mounted.items()])
        self._say(f"  {bay}")
        fill(drive.ballast)
        self._linger()

    def _pull_disk(self) -> None:
        machine = self._any_machine()
        bay = self._rng.choice([*machine.mounted])
        self._say(f"  {bay}")
        machine.pulled[bay] = machine.eject(bay)
        if self._rng.random() < 0.3:
            self._restart(machine)
        self._linger()

    def _lose_disk(self, machine: Machine) -> None:
        if self._content.can_lose(Losses(1)) and len(machine.mounted) > 1:
            bay = self._rng.choice([*machine.mounted])
            self._say(f"  {bay} dies")
            self._site.destroy(machine.eject(bay))
            self._content.count_loss(is_machine=False)

    def _lose_disks(self) -> None:
        for _ in range(self._rng.randint(1, self._layout.losses)):
            self._lose_disk(self._any_machine())
        self._linger()

    def _move_disks(self) -> None:
        """Mount two drives at each other's paths, or one of them at a new path."""
        machine = self._any_machine()
        is_stopped, is_swap = self._rng.random() < 0.5, self._rng.random() < 0.6
        if is_stopped:
            machine.stop(is_clean=True)
        first, second = self._rng.sample([*machine.mounted], 2)
        drive, other = machine.eject(first), machine.eject(second)
        machine.insert(second, drive)
        if not is_swap:
            del machine.bays[first]
        machine.insert(target := first if is_swap else machine.new_bay(), other)
        self._say(f"  {first} to {second}, and that to {target}")
        if is_stopped:
            self._operator.start(machine)
        elif not is_swap:
            machine.reload()
        self._linger()

    # --- machines ------------------------------------------------------------------------------------

    def _install(self) -> None:
        site = self._site
        for machine in site.machines:
            self._operator.start(machine)
        names = {it.name for it in site.machines}
        wait_until(lambda: all(it.node.sees_alive() == names for it in site.machines), COMMAND_S, "all nodes meet")
        make_key(site.machines[0].node.control)
        wait_until(lambda: site.machines[0].s3("PUT", f"/{BUCKET}").status == 200, COMMAND_S, "a bucket")
        self._store_some()
        self._back_up()

    def _restart(self, machine: Machine) -> None:
        self._say(f"  {machine.name} is killed and started")
        machine.stop(is_clean=False)
        self._operator.start(machine)

    def _crash(self) -> None:
        """Kill a node. If there are others, it stays down until they advise starting it."""
        machine = self._any_machine()
        if len(self._site.machines) == 1:
            self._restart(machine)
        else:
            self._say(f"  {machine.name} is killed")
            machine.stop(is_clean=False)
        self._linger()

    def _back_up(self) -> None:
        with self._site.frozen():
            for machine in self._site.machines:
                shutil.rmtree(machine.backup, ignore_errors=True)
                shutil.copytree(machine.node.data_dir, machine.backup, ignore=shutil.ignore_patterns("*.sock"))
        self._store_some()

    def _lose_system_disk(self) -> Machine:
        """A single machine is stopped first: its disks may lack the last second of metadata.

        See docs/internals/STORE.md.
        """
        machine = self._any_machine()
        self._say(f"  {machine.name}")
        if len(self._site.machines) > 1:
            self._await_voters()
        wait_until(lambda: not any(machine.node.data_dir.glob("blocks/*/*")), HEAL_S, "blocks move out of data_dir")
        machine.stop(is_clean=len(self._site.machines) == 1 or self._rng.random() < 0.5)
        machine.erase_data_dir()
        return machine

    def _await_voters(self) -> None:
        """Buckets survive a machine only once all three vote."""
        def all_vote() -> bool:
            return all(len(it["ledger"]["voters"]) == len(self._site.machines) for it in self._statuses())

        wait_until(all_vote, HEAL_S, "all nodes are voters")

    def _restore_backup(self) -> None:
        machine = self._lose_system_disk()
        if machine.backup.exists():
            shutil.copytree(machine.backup, machine.node.data_dir, dirs_exist_ok=True)
        self._operator.start(machine)

    def _lose_data_dir(self) -> None:
        self._operator.start(self._lose_system_disk())

    def _reinstall(self) -> None:
        """Start a machine as a new node, and then give it its old disks. They may have the last copy of some blocks."""
        machine = self._lose_system_disk()
        if others := [it for it in self._site.machines if it is not machine]:
            if self._rng.random() < 0.5:
                self._lose_disk(self._rng.choice(others))
            self._content.count_loss(is_machine=True)  # the cluster may do without the old disks
        shutil.rmtree(machine.backup, ignore_errors=True)
        del machine.settings["node.id"]
        bays, machine.bays = machine.bays, {}
        self._operator.start(machine)
        machine.bays = bays
        if self._rng.random() < 0.5:
            machine.reload()
        else:
            machine.stop(is_clean=True)
            self._operator.start(machine)

    def _lose_machine(self) -> None:
        """A machine burns with its disks, and a new one joins."""
        if not self._content.can_lose(Losses(0, nodes=1)):
            return
        self._await_voters()
        machine = self._any_machine()
        self._say(f"  {machine.name}")
        machine.stop(is_clean=False)
        self._site.machines.remove(machine)
        drives = [machine.eject(bay) for bay in machine.mounted]
        for drive in drives:
            self._site.destroy(drive)
        self._content.count_loss(is_machine=True)
        self._linger()
        self._operator.start(self._site.add_machine(tuple(it.size_mib for it in drives)))

    def _finish(self) -> None:
        """Give the collector the chance to take what it should not."""
        time.sleep(GC_GRACE_S)
        for machine in self._site.machines:
            with machine.client() as client, contextlib.suppress(errors.Unready):
                client.gc()
        self._content.check_promises("kept")
        self._settle()
        if evidence := self._content.unreadable(self._site.machines[0], through_s3=True):
            raise Violation("readable", f"status is healthy, but {evidence}")
        for name, log in self._site.logs().items():
            if "Traceback" in log:
                raise Violation("logs", f"{name}: {log[log.index('Traceback'):][:3000]}")
