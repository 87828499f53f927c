"""What happens to a cluster. Each fault undoes itself, and each change is finished as an operator would finish it."""

import contextlib
import json
import logging
import random
from collections.abc import Iterator
from pathlib import Path

import gevent

from devtools.sim.census import Losses
from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, Cluster, pass_time, until
from devtools.sim.drives import Drive
from devtools.sim.gate import Gate
from devtools.sim.loop import LOOP
from devtools.sim.machines import MIB, Machine
from devtools.sim.themes import Layout
from p2pfs.disks.set.registry import FORGOTTEN

log = logging.getLogger("sim")

MAX_MACHINES, MAX_DISKS = 4, 5
WAITS_S = MINUTE_S, 11 * MINUTE_S, 11 * MINUTE_S, 21 * MINUTE_S, HOUR_S, 25 * HOUR_S, 20 * DAY_S
"""Beyond `out_after`, a lease, `audit_interval` and `gc_grace`, and weeks."""
SKEWS_S = 5, 10 * MINUTE_S, 3 * HOUR_S, 2 * DAY_S
ISOLATION_S = 30
PATIENCE_S = 3 * HOUR_S
"""A node takes a jump of the clock for a long pass, and then pauses for up to ten minutes."""


class Faults:
    """Several may overlap. One that the hardware or the promises do not allow is left out."""

    def __init__(self, cluster: Cluster, layout: Layout, rng: random.Random) -> None:
        self._cluster, self._layout, self._rng, self._promises = cluster, layout, rng, cluster.promises
        self._taken: list[Machine | Drive] = []
        """What a fault or change is working on, so that no other undoes it."""

    def run(self, name: str) -> None:
        """Let one happen to a random machine."""
        if machines := [it for it in self._cluster.running if it not in self._taken]:
            getattr(self, f"_{name}")(self._rng.choice(machines))

    @contextlib.contextmanager
    def _taking(self, part: Machine | Drive, what: str) -> Iterator[None]:
        log.info("--- %s: %s", part.name, what)
        self._taken.append(part)
        yield
        self._taken.remove(part)
        log.info("--- %s: end of %s", part.name, what)

    def _linger(self) -> None:
        """Leave things as they are: for a moment, until the others notice, or for long."""
        gevent.sleep(self._rng.choice([0.05, 1, 3, 6]))
        if self._rng.random() < 0.25:
            self._wait()

    def _any_disk(self, machine: Machine) -> Drive | None:
        """Not one that the node has yet to adopt: it would adopt the mount point in its place, or not know it."""
        registered = "".join(it.read_text() for it in machine.system.path.glob("disks.json"))
        drives = [it for bay, it in machine.bays.items() if it not in self._taken and str(bay) in registered]
        drives = [it for it in drives if any(it.path.iterdir())]
        return self._rng.choice(drives) if drives else None

    # --- faults --------------------------------------------------------------------------------------

    def _wait(self, machine: Machine | None = None) -> None:
        pass_time(self._rng.choice(WAITS_S))

    def _wait_a_day(self, machine: Machine) -> None:
        pass_time(25 * HOUR_S)

    def _crash(self, machine: Machine) -> None:
        with self._taking(machine, "crash"):
            machine.crash()
            self._linger()
            machine.start()

    def _restart(self, machine: Machine) -> None:
        with self._taking(machine, "restart"):
            machine.stop()
            self._linger()
            machine.start()

    def _pause(self, machine: Machine) -> None:
        with self._taking(machine, "pause"):
            machine.pause()
            self._linger()
            machine.resume()

    def _suspend(self, machine: Machine) -> None:
        with self._taking(machine, "suspend"), machine.process.suspended():
            self._linger()

    def _partition(self, machine: Machine) -> None:
        side = [machine, *self._rng.sample(self._cluster.machines, self._rng.randrange(2))]
        with self._taking(machine, f"partition with {side}"), self._cluster.partition(side):
            self._linger()
            self._linger()

    def _isolate(self, machine: Machine) -> None:
        """Like `_partition`, for one machine, and until it takes all others for dead."""
        with self._taking(machine, "isolation"), self._cluster.partition([machine]):
            end = LOOP.time + ISOLATION_S  # a machine that joins, or the end of another partition, may connect it
            until(lambda: not machine.engine.cluster.live_peers() or LOOP.time > end, f"{machine} is alone")
            gevent.sleep(3)
            self._linger()

    def _miss_pin(self, machine: Machine) -> None:
        """Cut other machines off for a day, between the blocks of a store and its pin, and have them collect."""
        others = [it for it in self._cluster if it is not machine]
        side = self._rng.sample(others, self._rng.choice([2, len(others) - 1]))
        with self._taking(machine, f"a pin that misses {side}"), contextlib.ExitStack() as stack:
            with Gate(machine.engine.catalog, "publish") as publishing:
                publishing.is_reached_within(10)
                stack.enter_context(self._cluster.partition(side))
            gevent.sleep(5)
            self._wait_a_day(machine)
            for it in side:
                it.ask("gc")
        # A failed store may have left a pin without blocks. The promises see to it that no other pin is lost.
        gevent.sleep(40)
        for pin in machine.ask("status").lost_pins:
            machine.ask("remove", pin.name)

    @contextlib.contextmanager
    def _switched_off(self, machine: Machine) -> Iterator[None]:
        with self._taking(machine, how := self._rng.choice(["stop", "crash", "sleep"])):
            if how == "sleep":
                with machine.process.suspended():
                    yield
            else:
                getattr(machine, how)()
                yield
                machine.start()

    def _free_part_time(self) -> list[Machine]:
        return [it for it in self._cluster.running if it in self._cluster.part_time and it not in self._taken]

    def _night(self, machine: Machine) -> None:
        with contextlib.ExitStack() as stack:
            for it in self._cluster.part_time:
                if it in self._free_part_time():
                    stack.enter_context(self._switched_off(it))
            gevent.sleep(4)
            pass_time(self._rng.choice([14, 14, 62]) * HOUR_S)
        gevent.sleep(3)
        pass_time(10 * HOUR_S)

    def _holiday(self, machine: Machine) -> None:
        for it in self._free_part_time()[:1]:
            with self._switched_off(it):
                for _ in range(2):
                    gevent.sleep(6)
                    pass_time(self._rng.choice([3, 10, 40]) * DAY_S)

    def _give_up(self, machine: Machine) -> None:
        """A part-time machine is gone for good, and is forgotten after weeks."""
        for it in self._free_part_time()[-1:]:
            if self._promises.allow(Losses(0, 1)):
                with self._taking(it, "loss"):
                    self._destroy(it)
                    gevent.sleep(6)
                    pass_time(20 * DAY_S)
                    self._forget(it)

    def _wrong_clock(self, machine: Machine) -> None:
        if not machine.host.skew_s:
            machine.host.skew_s = self._rng.choice(SKEWS_S) * self._rng.choice([-1, 1])
            log.info("--- %s: its clock is %+g s off", machine, machine.host.skew_s)
            self._linger()
            self._linger()
            machine.host.skew_s = 0.0
            log.info("--- %s: its clock is right", machine)

    def _fill_disk(self, machine: Machine) -> None:
        if (drive := self._any_disk(machine) or machine.system) not in self._taken:
            left_mib = self._rng.choice([0, 2.5, 3, 4] if machine.bays else [2.5, 3, 4])
            with self._taking(drive, f"filling up to {left_mib} MiB"):
                drive.ballast_bytes = drive.free_bytes - int(left_mib * MIB)
                self._linger()
                self._linger()
                drive.ballast_bytes = 0

    def _hurry(self, machine: Machine) -> None:
        """Have all nodes advance their horizons for a while, as they do when space is short. That is always safe."""
        for _ in range(5):
            for it in self._cluster.running:
                it.process.spawn(it.engine.audit.horizon.request)
            gevent.sleep(1)

    def _pull_disk(self, machine: Machine) -> None:
        if drive := self._any_disk(machine):
            with self._taking(drive, "absence"):
                machine.pull(drive)
                self._linger()
                machine.insert(drive)

    def _hang_disk(self, machine: Machine) -> None:
        if drive := self._any_disk(machine):
            with self._taking(drive, "hang"):
                drive.hangs_until = LOOP.time + (seconds := self._rng.choice([2, 6]))
                gevent.sleep(seconds)

    # --- changes of machines -------------------------------------------------------------------------

    def _fits_without(self, *drives: Drive) -> bool:
        """Return whether the other disks are enough for a stripe."""
        left = sum(drive not in drives for it in self._cluster for drive in it.bays.values() or [it.system])
        return left >= self._layout.leaves + self._layout.losses

    def _is_whole(self, machine: Machine) -> bool:
        return not any(it in self._taken for it in machine.drives)

    def _can_leave(self, machine: Machine) -> bool:
        return len(self._cluster.machines) > 2 and self._fits_without(*machine.drives) and self._is_whole(machine)

    def _join(self, machine: Machine) -> None:
        if len(self._cluster.machines) < MAX_MACHINES:
            log.info("--- a machine joins")
            self._cluster.add_machine(self._rng.choice([0, 0, 2]), self._layout.size_bytes)

    def _join_amid_scrub(self, machine: Machine) -> None:
        """A new machine stalls at once. This one notices it late, and meanwhile looks at all its blocks."""
        self._hurry(machine)
        with Gate(machine.engine.disk_manager.needs, "refresh"):
            self._join(machine)
            until(machine.engine.cluster.live_peers, "they have met")
            with self._taking(new := self._cluster.machines[-1], "pause"):
                new.pause()
                machine.ask("scrub")
                gevent.sleep(2)
                new.resume()

    def _drain(self, machine: Machine) -> None:
        if self._can_leave(machine):
            self._promises.limit_nodes(self._layout.nodes_survived(len(self._cluster.machines) - 1))
            with self._taking(machine, "drain"):
                until(lambda: machine.ask("drain").is_drained, f"{machine} is drained", PATIENCE_S)
                until(lambda: self._is_whole(machine), "its drives are back", PATIENCE_S)
                machine.stop()
                if machine.has_left:
                    self._cluster.remove_machine(machine)
                    self._promises.check("drained", f"{machine} has left")
                else:
                    machine.start()
                    until(lambda: machine.ask("drain", cancel=True), "the drain is cancelled")

    def _lose_machine(self, machine: Machine) -> None:
        cluster = self._cluster
        if not self._can_leave(machine) or cluster.unsettled() or self._taken or not self._promises.allow(Losses(0, 1)):
            return
        with self._taking(machine, "loss"):
            self._destroy(machine)
            self._linger()
            self._forget(machine)

    def _destroy(self, machine: Machine) -> None:
        machine.crash()
        self._cluster.remove_machine(machine)
        self._promises.count_loss(is_machine=True)
        self._promises.limit_nodes(self._layout.nodes_survived(len(self._cluster.machines)))

    def _forget(self, machine: Machine) -> None:
        cluster = self._cluster
        until(lambda: any(_forgets(it, machine) for it in cluster.running), f"{machine} is forgotten", PATIENCE_S)

    # --- changes of disks ----------------------------------------------------------------------------

    def _add_disk(self, machine: Machine) -> None:
        if len(machine.bays) < MAX_DISKS and self._is_whole(machine):
            log.info("--- %s gets another disk", machine)
            self._cluster.add_drive(machine, self._layout.size_bytes)
            machine.reload()

    def _drain_disk(self, machine: Machine) -> None:
        if (drive := self._any_disk(machine)) and len(machine.bays) > 2 and self._fits_without(drive):
            with self._taking(drive, "drain"):
                bay = machine.bay_of(drive)
                until(lambda: machine.ask("drain_disk", str(bay)).mode == "drained", "it is drained", PATIENCE_S)
                self._cluster.remove_drive(machine, drive)
                self._promises.check("drained", f"{drive.name} is drained")
                self._forget_disk(machine, bay, is_replaced=False)

    def _lose_disk(self, machine: Machine) -> None:
        # Content without a promise, such as that of a write that timed out, needs its repair after a loss too.
        if len(self._promises.lost) >= self._layout.losses and self._cluster.unsettled():
            return
        if (drive := self._any_disk(machine)) and len(machine.bays) > 1 and self._promises.allow(Losses(1)):
            with self._taking(drive, "loss"):
                bay = machine.bay_of(drive)
                self._cluster.remove_drive(machine, drive)
                self._promises.count_loss(is_machine=False)
                self._linger()
                self._forget_disk(machine, bay, is_replaced=True)

    def _forget_disk(self, machine: Machine, bay: Path, is_replaced: bool) -> None:
        until(lambda: machine not in self._taken, f"{machine} is back", PATIENCE_S)
        with self._taking(machine, "disk forget"):
            # The reload for the previous change still has this path, and would adopt its empty mount point.
            until(lambda: _has_reloaded(machine, bay), "the reload", PATIENCE_S)
            if is_replaced or bay in machine.process.node.config.storage.disks:  # a start forgets a drained disk
                until(lambda: _forgets_disk(machine, bay), f"{bay} is forgotten")
            if is_replaced:
                self._cluster.add_drive(machine, self._layout.size_bytes)
            machine.reload()


def _has_reloaded(machine: Machine, emptied: Path) -> bool:
    node = machine.process.node
    return {*node.config.storage.disks} - {emptied} == {*machine.bays} and not node.reloading.locked()


def _forgets(member: Machine, lost: Machine) -> bool:
    is_known = any(it.name == lost.name and it.state != "left" for it in member.ask("peers"))
    return not is_known or bool(member.ask("forget", lost.name))


def _forgets_disk(machine: Machine, bay: Path) -> bool:
    """A request that timed out may have taken effect, and then the next one would not find the disk."""
    records = json.loads((machine.system.path / "disks.json").read_text())["records"]
    is_forgotten = {it["mode"] for it in records if it["path"] == str(bay)} == {FORGOTTEN}
    return is_forgotten or bool(machine.ask("forget_disk", str(bay)))
