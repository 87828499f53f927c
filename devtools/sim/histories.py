"""Random histories of a few pins: acknowledged stores survive, removed names stay away, and all catalogs converge.

Unlike a `Scenario`, a history destroys catalogs and lets both sides of a partition forget each other, so it checks
only names and no blocks (docs/internals/CATALOG.md).
"""

import contextlib
import functools
import io
import itertools
import logging
import math
import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import gevent

from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, Cluster, pass_time, until
from devtools.sim.delays import DELAYS
from devtools.sim.edges import EPOCH_S
from devtools.sim.loop import LOOP, in_background
from devtools.sim.machines import Machine
from devtools.sim.network import NETWORK
from devtools.sim.runner import fail
from devtools.sim.themes import choose, some_of
from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.cluster import hlc
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

log = logging.getLogger("sim")

Key = tuple[CID, str]
"""It stands for all versions of the name that have this content."""
FILES = 8
"""Faults cost far more CPU than requests, so several files go through the same ones, each with its own requests."""
CONTENTS = {CID(RAW, multihash(SHA2_256, it)): it for it in (b"%200d" % number for number in range(2 * FILES))}
REQUESTS = {"store": 8, "remove": 5, "restore": 2}
FAULTS = {"partition": 5, "lose_requests": 2, "lose_answers": 2, "restart": 4, "wait": 4, "set_clock": 4,
          "set_clocks": 2, "forget": 2, "drain": 1, "fill": 1, "overlap": 6}
WAITS_S = 100, HOUR_S, DAY_S, 40 * DAY_S, 100 * DAY_S
SKEWS_S = (0, 2, 30), (0, 30, HOUR_S), (0, 5, 20 * HOUR_S), (0, 600, 2 * DAY_S, 100 * DAY_S, 400 * DAY_S)
RESTARTS = "clean", "crash", "catalog", "journal", "both", "damage"
TEMPORARY = errors.TooFewNodes, errors.NoSpace, errors.Refused, errors.Unreachable


@dataclass
class Request:
    """A store, restore or removal. Times are those of a correct clock."""

    kind: str
    touched: set[Key]
    """The keys that it may have written, even if it has failed."""
    begin_s: float
    lifetime_s: float = math.inf
    end_s: float = math.inf
    stamped_s: float = math.inf
    """No stamp was later than this at its end."""
    acknowledged: set[Key] = field(default_factory=set)
    has_heard_all: bool = False
    fully_known: set[Key] = field(default_factory=set)
    """The keys of which its node had every record at its start. A removal takes only the versions that it has seen."""
    quorum: int = 1
    losses: set[Machine] = field(default_factory=set)
    """The machines that have lost their records since."""

    def outranks(self, other: Request) -> bool:
        """Return whether it must win. Against a clock that was ahead, only a pin does, and only if it hears of that."""
        is_restamped = self.has_heard_all and self.kind != "remove" and other.kind == "remove"
        return other.end_s < self.begin_s and (other.stamped_s < self.begin_s or is_restamped)


def true_time_s() -> float:
    """Return the time of a correct clock."""
    return EPOCH_S + LOOP.time


def start_cluster(folder: Path, size: int, quorum: int) -> Cluster:
    """Return nodes without gateways that rarely compare their catalogs by themselves, so that differences last."""
    cluster = Cluster(
        folder, cluster__replicas=str(quorum), cluster__write_quorum=str(quorum), s3__listen="",
        repair__sync_interval="1h", cluster__bootstrap_expect=str(size),  # so that forgotten members are looked for
    )
    for _ in range(size):
        cluster.add_machine()
    await_members(cluster)
    return cluster


def await_members(cluster: Cluster) -> None:
    """Wait until every node takes all others for alive."""
    until(lambda: all(len(it.engine.cluster.live_peers()) == len(cluster.machines) - 1 for it in cluster),
          "the nodes have met", HOUR_S)


def compare_all(machine: Machine) -> dict[str, str]:
    """Let a node compare its catalog with all others, and return the failures by name."""
    failures = machine.call(lambda: machine.engine.anti_entropy.sync_all())
    return {machine.engine.cluster.name_of(id): reason for id, reason in failures.items()}


def converge(cluster: Cluster) -> None:
    """Wait until every node has compared its catalog with all others."""
    await_members(cluster)
    until(lambda: not [it for it in cluster if compare_all(it)], "the catalogs are compared")


def forget(side: list[Machine]) -> None:
    """Let some machines, which are cut off, forget all others."""
    names = {it.name for it in side}
    for machine in side:
        def others(machine: Machine = machine) -> list[str]:
            return [it.id for it in machine.engine.cluster.members() if it.name not in names]

        def has_forgotten(machine: Machine = machine) -> bool:
            for id in others():
                machine.ask("forget", id)
            return not others()

        until(has_forgotten, f"{machine} has forgotten the others", HOUR_S)


class History:
    """The seed chooses a part of the steps and values, since among all of them any one would be too rare."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        size, self._quorum = rng.choice([3, 3, 3, 4, 5]), rng.choice([1, 2, 2, 3])
        self._weights = {"use": 12, "heal": 4, "compare": 3} | some_of(FAULTS, rng)
        self._waits, self._skews = rng.sample(WAITS_S, 3), rng.choice(SKEWS_S)
        self._restarts = rng.sample(RESTARTS, rng.choice([1, 2, 6]))
        self._files = [self._choose_keys(it) for it in range(FILES)]
        self._requests: list[Request] = []
        self._side: list[Machine] = []
        self._faulty_until_s = self._stamped_s = self._most_skew_s = 0.0
        self._may_resurrect = False
        log.info("=== catalog: %d machines, write_quorum %d; %s", size, self._quorum, " ".join(self._weights))
        self._cluster = start_cluster(folder, size, self._quorum)
        DELAYS.slow_share, DELAYS.slowest_s = rng.choice([(0, 0), (0.3, 0.02)])

    def _choose_keys(self, number: int) -> list[Key]:
        versions, names = self._rng.choice([1, 1, 2]), self._rng.choice([1, 1, 2])
        return [*itertools.product([*CONTENTS][number::FILES][:versions], [f"file{number}", ""][:names])]

    def run(self) -> None:
        """Take all steps, and check. Check again after all tombstones are purged and a node has restarted."""
        self._use()
        if self._rng.random() < 0.3:
            self._part_for_long()
        else:
            self._steps(24)
        self._end_faults()
        self._check()
        pass_time(200 * DAY_S)
        self._restart(self._rng.choice(self._cluster.machines), "clean")
        self._check()

    def _steps(self, most: int, without: Iterable[str] = ()) -> None:
        for _ in range(self._rng.randint(most // 3, most)):
            gevent.sleep(self._rng.choice([0.01, 0.01, 1]))
            self._step({name: it for name, it in self._weights.items() if name not in without})

    def _step(self, weights: Mapping[str, int]) -> None:
        name, machine = choose(weights, self._rng), self._rng.choice(self._cluster.machines)
        log.info("--- %s: %s", machine, name)
        getattr(self, f"_{name}")(machine)

    def _part_for_long(self) -> None:
        """Both sides forget each other, and purge their tombstones before they meet again."""
        machine, lasting = self._rng.choice(self._cluster.machines), ("heal", "partition", "overlap")
        self._steps(6)
        pass_time(DAY_S)
        self._steps(3)
        self._partition(machine)
        self._steps(4, lasting)
        self._forget(machine)
        forget([it for it in self._cluster if it not in self._side])
        self._steps(4, lasting)
        pass_time(100 * DAY_S)
        self._steps(3, lasting)
        self._heal()
        self._steps(6)

    # --- requests ------------------------------------------------------------------------------------

    def _use(self, machine: Machine | None = None) -> None:
        """Send a request for about half of the files, all at once and each to any node."""
        rng = self._rng
        calls = [
            functools.partial(getattr(self, f"_{choose(REQUESTS, rng)}"), rng.choice(self._cluster.machines), keys)
            for keys in self._files if rng.random() < 0.5
        ]
        for wait in list(map(in_background, calls)):
            wait()

    def _request(self, machine: Machine, request: Request, send: Callable[[], Iterable[Key]]) -> None:
        engine = machine.engine
        self._requests.append(request)
        quorum, peers = engine.cluster.quorum(self._quorum), len(engine.cluster.live_peers())
        try:
            request.acknowledged = set(send())
        except errors.DeadlinePassed:
            return  # the node may still be at it
        except (errors.NotFound, errors.Unavailable):
            request.touched = set()
        except TEMPORARY as error:
            log.info("--- %s: %s fails: %s", machine, request.kind, error)
        log.info("--- %s: %s has ended with %s", machine, request.kind, request.acknowledged)
        self._stamped_s = max(self._stamped_s, (hlc.ms_of(engine.catalog._clock.last) + 1) / 1000)
        request.end_s, request.stamped_s = true_time_s(), self._stamped_s
        request.quorum = min(quorum, engine.cluster.quorum(self._quorum))
        request.has_heard_all = peers == len(self._cluster.machines) - 1 and self._faulty_until_s < request.begin_s

    def _store(self, machine: Machine, keys: list[Key]) -> None:
        (cid, name), lifetime_s = self._rng.choice(keys), self._rng.choice([None] * 4 + [HOUR_S, 40 * DAY_S])
        self._request(machine, Request("store", {(cid, name)}, true_time_s(), lifetime_s or math.inf), lambda: [
            (machine.ask("store", io.BytesIO(CONTENTS[cid]), name=name, expires_s=lifetime_s).cid, name)
        ])

    def _any_ref(self, keys: list[Key]) -> str:
        return self._rng.choice([keys[0][1], str(self._rng.choice(keys)[0])])

    def _remove(self, machine: Machine, keys: list[Key]) -> None:
        ref = self._any_ref(keys)
        request = Request("remove", {it for it in keys if ref in map(str, it)}, true_time_s())
        request.fully_known = {key for key in request.touched if self._knows_all_of(machine, key)}
        self._request(machine, request, lambda: [(it.cid, it.name) for it in machine.ask("remove", ref)])
        request.touched = request.acknowledged or request.touched

    def _knows_all_of(self, machine: Machine, key: Key) -> bool:
        def records(holder: Machine) -> set[Pin]:
            catalog = holder.engine.catalog.catalog
            return {pin for pin in catalog.find_cid(key[0]) if pin.name == key[1]}

        are_all_running = len(self._cluster.running) == len(self._cluster.machines)
        return are_all_running and all(records(other) <= records(machine) for other in self._cluster)

    def _restore(self, machine: Machine, keys: list[Key]) -> None:
        """It brings back all that was removed together."""
        self._request(machine, Request("restore", set(keys), true_time_s()), lambda: [
            (it.cid, it.name) for it in machine.ask("restore", self._any_ref(keys)) if it.was_removed
        ])

    def _overlap(self, machine: Machine) -> None:
        """Take another step in the middle of some requests."""
        wait = in_background(self._use)
        gevent.sleep(self._rng.uniform(1e-4, 0.02))
        self._step({name: it for name, it in self._weights.items() if name != "overlap"})
        wait()

    # --- faults --------------------------------------------------------------------------------------

    def _partition(self, machine: Machine) -> None:
        self._side, self._faulty_until_s = [machine, self._rng.choice(self._cluster.machines)], math.inf
        others = [it for it in self._cluster if it not in self._side]
        NETWORK.cut = {frozenset((it.name, other.name)) for it in self._side for other in others}
        gevent.sleep(self._rng.choice([0, 10]))

    def _cut_one_way(self, links: set[tuple[str, str]], machine: Machine) -> None:
        links.add((machine.name, self._rng.choice([it.name for it in self._cluster if it is not machine])))
        self._faulty_until_s = math.inf

    def _lose_requests(self, machine: Machine) -> None:
        self._cut_one_way(NETWORK.lost_requests, machine)

    def _lose_answers(self, machine: Machine) -> None:
        self._cut_one_way(NETWORK.lost_answers, machine)

    def _heal(self, machine: Machine | None = None) -> None:
        NETWORK.cut, NETWORK.lost_requests, NETWORK.lost_answers, self._side = set(), set(), set(), []
        self._faulty_until_s = true_time_s() + 2  # for retransmissions
        gevent.sleep(self._rng.choice([0, 3]))

    def _forget(self, machine: Machine) -> None:
        if self._side:
            self._may_resurrect = True
            forget(self._side)

    def _restart(self, machine: Machine, how: str = "") -> None:
        """`how` may name what the node loses. With `damage`, it finds its database corrupt and keeps running."""
        how, catalog = how or self._rng.choice(self._restarts), machine.engine.catalog.catalog
        log.info("--- %s: %s", machine, how)
        if how == "both" or (how in ("catalog", "damage") and not (catalog._journal and catalog._journal.is_current)):
            self._may_resurrect = True
            for request in self._requests:
                request.losses.add(machine)
        if how == "damage":
            catalog.is_damaged = True
            until(lambda: not catalog.is_damaged, "the catalog is rebuilt")
            return
        machine.stop() if how in ("clean", "journal") else machine.crash()
        for pattern in {"catalog": ["sqlite*"], "journal": ["jsonl"], "both": ["sqlite*", "jsonl"]}.get(how, []):
            for path in machine.system.path.glob(f"catalog.{pattern}"):
                path.unlink()
        machine.start()
        self._faulty_until_s = max(self._faulty_until_s, true_time_s() + 2)

    def _wait(self, machine: Machine) -> None:
        """The audits that are due after this purge old tombstones."""
        pass_time(self._rng.choice(self._waits))

    def _compare(self, machine: Machine) -> None:
        other = self._rng.choice([it for it in self._cluster if it is not machine])
        machine.process.spawn(machine.engine.anti_entropy.sync_soon, other.engine.cluster.id)
        gevent.sleep(0.1)

    def _set_clock(self, *machines: Machine) -> None:
        skew_s = self._rng.choice(self._skews)
        log.info("--- clocks of %s are %g s ahead", machines, skew_s)
        self._most_skew_s = max(self._most_skew_s, skew_s)
        for machine in machines:
            machine.host.skew_s = skew_s

    def _set_clocks(self, machine: Machine) -> None:
        self._set_clock(*self._cluster)

    def _drain(self, machine: Machine) -> None:
        with contextlib.suppress(*TEMPORARY):
            machine.ask("drain", cancel=machine.engine.cluster.is_draining)

    def _fill(self, machine: Machine) -> None:
        catalog = machine.engine.catalog.catalog
        catalog.max_records = sum(catalog.counts())

    def _end_faults(self) -> None:
        log.info("=== all faults have ended")
        self._heal()
        for machine in self._cluster:
            machine.host.skew_s = 0.0
            machine.reload()  # for `max_pins`
        pass_time(self._most_skew_s + MINUTE_S)

    # --- checks --------------------------------------------------------------------------------------

    def _check(self) -> None:
        cluster = self._cluster
        converge(cluster)
        until(lambda: all(it.engine.clock.confirmed_ms() for it in cluster), "the time is confirmed")
        converge(cluster)
        begin_s = true_time_s()
        gevent.sleep(2)  # for expiry
        first, *others = listings = [sorted(it.ask("pins")) for it in cluster]
        if any(it != first for it in others):
            fail("listed", f"the catalogs differ: {listings}")
        for key in itertools.chain(*self._files):
            requests = [it for it in self._requests if key in it.touched]
            is_listed = key in ((it.cid, it.name) for it in first)
            if self._must_be_gone(key, requests, begin_s) if is_listed else self._must_live(key, requests):
                fail("listed", f"{key[1]!r} of {key[0]} has {'come back' if is_listed else 'vanished'}: {requests}")

    def _must_live(self, key: Key, requests: list[Request]) -> bool:
        expired = [it for it in requests if it.begin_s + it.lifetime_s <= true_time_s()]
        # A restore writes a live pin again with its expiry.
        rivals = expired + [it for it in requests if it.kind == "remove" or (it.kind == "restore" and expired)]
        return any(
            key in it.acknowledged and len(it.losses) < it.quorum and all(map(it.outranks, rivals))
            for it in requests if it.kind != "remove"
        )

    def _must_be_gone(self, key: Key, requests: list[Request], now_s: float) -> bool:
        rivals = [it for it in requests if it.kind != "remove" and it.end_s + self._most_skew_s + it.lifetime_s > now_s]
        return not rivals or (not self._may_resurrect and any(
            key in it.acknowledged & it.fully_known and all(rival.end_s < it.begin_s for rival in rivals)
            for it in requests if it.kind == "remove"
        ))
