"""One seed: clients and faults at the same time, and then the checks of a cluster at rest."""

import contextlib
import logging
import random
from collections.abc import Callable, Mapping
from pathlib import Path

import gevent

from devtools.sim.checks import Checks
from devtools.sim.cluster import Cluster, until
from devtools.sim.delays import DELAYS
from devtools.sim.faults import Faults
from devtools.sim.histories import History
from devtools.sim.loop import LOOP, Process, in_background
from devtools.sim.themes import CATALOG, choose, some_of, theme_of
from devtools.sim.workload import Workload
from p2pfs import errors
from p2pfs.disks.blocks import disk_store
from p2pfs.disks.packs import appender, pack_format
from p2pfs.disks.set import pack_walk
from p2pfs.repair.audit import checkpoint
from p2pfs.repair.mark import live_set, walk
from p2pfs.repair.stripes import stripe_audit

log = logging.getLogger("sim")

CLIENTS = 3
CALM_STEPS = 10
"""Very slow nodes may acknowledge no write at all, so they get something to lose first."""
STORM_S = 45
"""Clients and slow workers stop after about this long, without jumps. A drain would never catch up with them."""
MIRROR = "home"


def run_seed(folder: Path, seed: int) -> None:
    """Take all steps of a seed."""
    (History if theme_of(seed) is CATALOG else Scenario)(folder, seed).run()


class Scenario:
    """The seed decides everything: the theme, the hardware, the steps, and every delay."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._rng, self._theme = random.Random(seed), theme_of(seed)
        self._layout = layout = self._theme.choose_layout(self._rng)
        self._cluster = cluster = Cluster(folder, **layout.options)
        self._mirror = Cluster(folder, "mirror-", **layout.options) if self._theme.has_mirror else None
        actions = some_of(self._theme.actions, self._rng)
        self._workload = Workload(cluster, layout, actions, random.Random(f"{seed} workload"))
        self._checks = Checks(cluster, layout, self._workload, self._rng)
        self._is_calm = False
        if random.Random(f"{seed} size").random() < 0.5:  # the nodes then behave as those of a large store
            live_set.MIN_INDEXED_BLOCKS, disk_store.MAX_LISTED_BLOCKS, walk.SAVE_S = 1, 0, 0
            checkpoint.BASELINE_S = stripe_audit.BASELINE_S = random.Random(seed).choice([1, 5, 30])
        packs = random.Random(f"{seed} packs")
        appender.PACK_BYTES = packs.choice([2000, 100_000, appender.PACK_BYTES])
        appender.MAX_PACK_BYTES = packs.choice([0, 2_000_000])
        pack_format.WINDOW_RECORDS = packs.choice([2, pack_format.WINDOW_RECORDS])
        pack_walk.MIN_MOVES = packs.choice([1, pack_walk.MIN_MOVES])
        cluster.has_packs, self._upgrade_s = packs.random() < 0.75, packs.uniform(0, 1.5 * self._theme.seconds)
        log.info("=== %s: %s; %s", self._theme.name, layout, " ".join(actions))

    def run(self) -> None:
        """Take all steps."""
        self._install()
        self._storm()
        log.info("=== all faults have ended")
        self._checks.check_health()
        self._checks.check_names()
        if self._mirror:
            self._checks.check_mirror(self._mirror, MIRROR)
        if self._layout.part_time:
            self._checks.check_night()
        if self._theme.is_thorough:
            self._checks.check_garbage()
            self._checks.check_health()

    def _install(self) -> None:
        cluster, layout = self._cluster, self._layout
        for number, disks in enumerate(layout.disks):
            is_part_time = number >= len(layout.disks) - layout.part_time
            cluster.add_machine(disks, layout.size_bytes, node__always_on="no" if is_part_time else "yes")
        cluster.promises.limit_nodes(layout.nodes_survived(len(layout.disks)))
        until(lambda: cluster[0].ask("status").members["alive"] == len(layout.disks), "the nodes have met")
        self._workload.create_buckets()
        if self._mirror:
            machine = self._mirror.add_machine(layout.disks[0])
            cluster[0].ask("grant", "offsite", machine.folder / "grant", role="mirror", expires_s=1e8)
            machine.ask("add_mirror", MIRROR, cluster[0].address, credentials=machine.folder / "grant")

    def _storm(self) -> None:
        theme, rng = self._theme, self._rng
        slow_share, slowest_s = rng.choice(theme.delays)
        for _ in range(CALM_STEPS if slowest_s >= 1 else 0):
            self._workload.step()
        DELAYS.slow_share, DELAYS.slowest_s = slow_share, slowest_s
        DELAYS.slow_worker, DELAYS.has_late_timers = rng.choice(theme.slow_workers), rng.random() < 0.8
        faults = Faults(self._cluster, self._layout, rng)
        series = [self._series(faults, *it) for it in theme.series]
        if self._mirror:
            series.append(self._series(Faults(self._mirror, self._layout, rng), *theme.series[0]))
        if not self._cluster.has_packs and self._upgrade_s < theme.seconds:
            series.append(self._upgrade)
        clients = [lambda: self._repeat(self._workload.step, theme.pause_s)] * CLIENTS
        await_clients = _start("client", [*clients, lambda: self._repeat(self._watch_status, 3.0)])
        _start("fault", series)()
        self._is_calm = True
        await_clients()
        DELAYS.slow_share, DELAYS.slow_worker = 0.0, ""

    def _upgrade(self) -> None:
        gevent.sleep(self._upgrade_s)
        for machine in self._cluster.running[:1]:
            with contextlib.suppress(errors.P2pfsError):
                log.info("=== %s", machine.ask("upgrade_disks"))

    def _series(self, faults: Faults, count: int, weights: Mapping[str, int]) -> Callable[[], None]:
        def run() -> None:
            for _ in range(count):
                gevent.sleep(self._rng.uniform(0, 2 * self._theme.seconds / count))
                faults.run(choose(weights, self._rng))

        weights = some_of(weights, self._rng)
        return run

    def _repeat(self, step: Callable[[], None], pause_s: float) -> None:
        for _ in range(round(STORM_S / pause_s)):
            if self._is_calm:
                return
            step()
            gevent.sleep(self._rng.uniform(0, 2 * pause_s))
        DELAYS.slow_share, DELAYS.slow_worker = 0.0, ""

    def _watch_status(self) -> None:
        for machine in self._cluster.running[:1]:
            with contextlib.suppress(errors.P2pfsError):
                self._checks.note_status(machine.ask("status"))


def _start(name: str, calls: list[Callable[[], None]]) -> Callable[[], object]:
    """Make each call in a process of its own. Return a function that waits for them."""
    waits = [in_background(it, Process(f"{name}{number}", LOOP.kernel.host)) for number, it in enumerate(calls, 1)]
    return lambda: [wait() for wait in waits]
