"""Seeded histories of a few names, through several nodes that are paused, cut off and skewed.

The model knows only what clients were told, and when. It checks that
- no acknowledged version is lost, unless somebody who could have seen it has removed it;
- a past `NAME@DATE` changes only by a removal, its undoing, or the end of a fault;
- each acknowledged line of a log is in it once, and in its newest version unless nodes were out of reach;
- a link never opens a version older than one that it has opened;
- a node that answers for a name gives nothing older than the last store on its side.
"""

import contextlib
import itertools
import math
import random
import time
from dataclasses import dataclass, field

import gevent

from devtools.sim.cluster import DAY_S, MINUTE_S, pass_time, until
from devtools.sim.delays import DELAYS
from devtools.sim.histories import await_members, converge, true_time_s
from devtools.sim.loop import in_background
from devtools.sim.network import NETWORK
from p2pfs import errors
from tests.sim.nodes.clusters import read, start, store
from tests.sim.nodes.versions import append, live, opened

STEPS = {
    "diary": ["store"] * 2 + ["store_again", "go_back"],
    "work": ["store", "store_again", "go_back", "keep", "keep", "remove", "restore", "rename", "expire"],
    "moved": ["store", "keep", "rename"],
    "nightly": ["store_again", "keep", "keep"],
    "cleaned": ["store_again", "remove"],
    "log": ["append"],
    "shared": ["store", "expire", "remove_newest", "share"],
}
FAULTS = ["none", "none", "partition", "partition", "pause", "skew", "restart"]
LIFETIME_S = 10 * MINUTE_S
SETTLED_S = 20
"""After a fault, its requests end and its pushes arrive within this time."""


@dataclass(eq=False)
class Request:
    kind: str
    name: str
    machine: object
    begin_s: float = field(default_factory=true_time_s)
    end_s: float = math.inf
    content: bytes = b""
    version: str = ""
    """Set if a write was acknowledged."""
    is_done: bool = False


@dataclass
class Fault:
    begin_s: float
    side: set
    """The machines that are cut off from the others, if any."""
    end_s: float = math.inf


class NameModel:
    def __init__(self, folder, seed):
        self._rng = rng = random.Random(seed)
        size = rng.choice([3, 4, 5])
        self._cluster = start(folder, [0] * size, cluster__replicas=str(size), s3__listen="")
        until(lambda: self._cluster[0].ask("create_bucket", "ledger") or True, "there is a ledger for the links")
        DELAYS.slow_share, DELAYS.slowest_s = rng.choice([(0, 0), (0.3, 0.02)])
        self._requests, self._faults, self._probes, self._links = [], [], [], []
        self._numbers, self._contents = itertools.count(), {}

    def run(self):
        for _ in range(10):
            kind, first = self._rng.choice(FAULTS), len(self._requests)
            with self._fault(kind, self._rng.choice(self._cluster.machines)):
                for _ in range(self._rng.choice([1, 1, 3])):
                    self._use_all_names()
                    self._check_links()
                if kind == "partition":
                    self._check_newest()
            self._check_newest()
            self._check_past()
            self._check_nothing_is_lost()
            if kind in ("none", "skew"):
                self._check_no_fork(self._requests[first:])
            if self._rng.random() < 0.3:
                converge(self._cluster)
                pass_time(LIFETIME_S)
        converge(self._cluster)
        converge(self._cluster)
        self._check_past()
        self._check_links()
        self._check_nothing_is_lost()

    # --- faults --------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _fault(self, kind, machine):
        rng, fault = self._rng, Fault(true_time_s(), set())
        self._faults += [] if kind == "none" else [fault]
        waking = None
        if kind == "partition":
            fault.side = {machine, rng.choice(self._cluster.machines)}
            others = [other for other in self._cluster if other not in fault.side]
            NETWORK.cut = {frozenset((one.name, other.name)) for one in fault.side for other in others}
            gevent.sleep(rng.choice([0, 15]))
        elif kind == "pause":
            gevent.spawn_later(rng.uniform(0, 0.05), machine.pause)
            waking = gevent.spawn_later(rng.choice([2, 15, 40]), machine.resume)
        elif kind == "skew":
            machine.host.skew_s = rng.choice([-3600, -30, 30, 3600])
        elif kind == "restart":
            machine.crash()
        yield
        NETWORK.cut, machine.host.skew_s = set(), 0
        waking and waking.join()
        kind == "restart" and machine.start()
        fault.end_s = true_time_s()

    # --- requests ------------------------------------------------------------------------------------

    def _use_all_names(self):
        names = [*STEPS, "work", "log", "nightly", "cleaned", "cleaned"]
        requests = [
            Request(self._rng.choice(STEPS[name]), name, self._rng.choice(self._cluster.running)) for name in names
        ]
        for wait in [in_background(lambda request=request: self._send(request)) for request in requests]:
            wait()
        gevent.sleep(self._rng.choice([0, 2]))

    def _send(self, request):
        self._requests.append(request)
        gevent.sleep(self._rng.choice([0, self._rng.uniform(0, 0.05)]))
        with contextlib.suppress(errors.Unavailable, errors.NotFound, errors.TooFewNodes, errors.Refused,
                                 errors.Unreachable, errors.DeadlinePassed):
            getattr(self, f"_{request.kind}")(request)
            request.is_done = True
        request.end_s = true_time_s()

    def _store(self, request, content=None, **options):
        request.content = content or b"%06d" % next(self._numbers)
        stored = store(request.machine, request.content, request.name, **options)
        request.version, self._contents[stored.cid] = stored.version, request.content

    def _earlier(self, name):
        return [other.content for other in self._requests if other.name == name and other.content]

    def _store_again(self, request):
        self._store(request, next(reversed(self._earlier(request.name)), None))

    def _go_back(self, request):
        self._store(request, self._rng.choice(self._earlier(request.name) or [None]))

    def _keep(self, request):
        self._store(request, self._rng.choice([None, *self._earlier(request.name)[-2:]]), keep=1)

    def _expire(self, request):
        self._store(request, expires_s=LIFETIME_S)

    def _append(self, request):
        request.content = b"%06d\n" % next(self._numbers)
        request.version = append(request.machine, request.name, request.content).version

    def _remove(self, request):
        request.machine.ask("remove", request.name)

    def _remove_newest(self, request):
        for row in live(request.machine, request.name)[:1]:
            request.machine.ask("remove", f"{request.name}@{row.version}")

    def _restore(self, request):
        request.machine.ask("restore", request.name)

    def _rename(self, request):
        request.machine.ask("rename", request.name, f"archive/{next(self._numbers)}")

    def _share(self, request):
        newest = live(request.machine, request.name)[:1]
        link = request.machine.ask("share", request.name, expires_s=DAY_S)
        if newest and not self._others_during(request):
            self._links.append((link, dict.fromkeys(self._cluster, newest[0].version)))

    def _others_during(self, request):
        """Return whether the name may have changed while the request ran."""
        return any(fault.end_s + SETTLED_S > request.begin_s for fault in self._faults)

    # --- checks --------------------------------------------------------------------------------------

    def _are_apart(self, one, other):
        """Return whether two requests ran wholly on different sides of one partition."""
        return any(
            (one.machine in fault.side) != (other.machine in fault.side)
            and fault.begin_s <= min(one.begin_s, other.begin_s) and max(one.end_s, other.end_s) <= fault.end_s
            for fault in self._faults
        )

    def _check_newest(self):
        """Each node either knows the last store of the diary, or says that it cannot tell."""
        stores = [request for request in self._requests if request.name == "diary" and request.version]
        last = max(stores, key=lambda request: request.version, default=None)
        size = len(self._cluster.machines)
        minority = next((fault.side for fault in self._faults[-1:] if 2 * len(fault.side) < size), ())
        if last is None or last.machine in minority:
            return
        if any(fault.side and fault.begin_s > last.end_s for fault in self._faults):
            return
        gevent.sleep(8)  # the bound on how long a node can be cut off without knowing
        for machine in self._cluster:
            with contextlib.suppress(errors.Unavailable):
                assert machine.ask("stat", "diary").version >= last.version, (machine, last)

    def _check_no_fork(self, requests):
        lines = {request.content for request in requests if request.kind == "append" and request.version}
        assert not lines or lines <= set(read(self._cluster[0], "log").splitlines(keepends=True))

    def _check_past(self):
        await_members(self._cluster)
        machine = self._rng.choice(self._cluster.machines)
        for name, date, asked_s, earlier in self._probes:
            answer = self._version_at(machine, name, date)
            assert answer == earlier or self._may_have_changed(name, asked_s), (name, date, earlier, answer)
        converge(self._cluster)
        converge(self._cluster)
        gevent.sleep(SETTLED_S)
        until(lambda: all(other.engine.clock.confirmed_ms() for other in self._cluster), "the clocks agree")
        date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(true_time_s() - self._rng.choice([3, 25])))
        self._probes += [(name, date, true_time_s(), self._version_at(machine, name, date)) for name in STEPS]

    def _version_at(self, machine, name, date):
        def ask():
            try:
                return [machine.ask("stat", f"{name}@{date}").version]
            except errors.NotFound:
                return [None]

        return until(ask, f"{machine} answers")[0]

    def _may_have_changed(self, name, since_s):
        removing = {"keep", "remove", "remove_newest", "restore", "rename", "append"}
        requests = [request for request in self._requests if request.name == name]
        if any(request.kind == "expire" and request.end_s + LIFETIME_S + 3600 > since_s for request in requests):
            return True
        return any(request.kind in removing and request.end_s > since_s for request in requests)

    def _check_links(self):
        versions = {request.content: request.version for request in self._requests if request.name == "shared"}
        machine = self._rng.choice(self._cluster.running)
        for link, newest_opened in self._links[-3:]:
            with contextlib.suppress(errors.Unavailable, errors.Unreachable, errors.DeadlinePassed):
                if version := versions.get(opened(machine, link)):
                    assert version >= newest_opened[machine], (machine, version, newest_opened)
                    newest_opened[machine] = version

    def _check_nothing_is_lost(self):
        first, *others = listings = [sorted(machine.ask("pins")) for machine in self._cluster]
        assert others == [first] * len(others), listings
        machine = self._cluster[0]
        rows = [row for name in {pin.name for pin in first} for row in live(machine, name)]
        content_of = {row.cid: read(machine, row.cid) for row in rows}
        lines = [content_of[row.cid].splitlines(keepends=True) for row in rows if row.name == "log"]
        assert all(len(set(state)) == len(state) for state in lines)
        for write in (request for request in self._requests if request.version):
            if write.kind == "append":
                assert any(write.content in state for state in lines), write
                continue
            kept = [row for row in rows if row.version == write.version and content_of[row.cid] == write.content]
            assert kept or self._may_be_removed(write), write

    def _may_be_removed(self, write):
        for other in (request for request in self._requests if request.name == write.name):
            if other.kind == "expire" and other.content == write.content:
                return True
            if other is write or other.end_s < write.begin_s or self._are_apart(write, other):
                continue
            if other.kind in ("remove", "remove_newest"):
                return True
            if other.kind == "keep" and (not other.version or other.version > write.version):
                return True
        return False
