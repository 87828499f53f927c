"""Randomized cluster histories: acknowledged operations are durable, and all catalogs converge."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import settings

from p2pfs.core.auth import rights
from p2pfs.core.meta.pins import Pin
from p2pfs.node.content.replicate_and_pin import publish_pins
from p2pfs.node.meta import replicated_catalog as meta_catalog
from p2pfs.node.status import drain
from tests.green.handlers.history import DAY_S, NAMES, ROOTS, History

IS_RANDOMIZED = not settings.default.derandomize
"""True under `make check`, which runs more histories than `make test`, with random seeds."""
FIRST_SEED = random.SystemRandom().randrange(10**9) if IS_RANDOMIZED else 0
COUNT = 100 if IS_RANDOMIZED else 20

WEIGHTS = {
    "store": 8, "remove": 5, "restore": 2, "compare": 6, "cut": 5, "deaf": 2, "lose_answers": 2, "restart": 4,
    "leap": 4, "wait": 5, "level": 3, "heal": 4, "slow": 2, "strike": 2, "purge": 4, "leap_all": 2, "drain": 2,
    "full": 2, "meanwhile": 6,
}
INJECTABLE = {"store", "remove", "restore", "compare", "cut", "deaf", "lose_answers", "restart", "leap", "wait"}
"""The steps that may also be injected in the middle of another operation."""
WAITS_S = [1.0, 5.0, 100.0, 3600.0, DAY_S, 40 * DAY_S, 100 * DAY_S]
CLOCK_JUMPS_S = [0.0, 2.0, 30.0, 600.0, 3600.0, 20 * 3600.0, 2 * DAY_S, 100 * DAY_S, 400 * DAY_S]
RESTART_MODES = ["clean", "kill", "catalog", "journal", "both", "broken"]
FORGET_STEPS = [("strike", number) for number in range(5)]

Step = tuple[Any, ...]

INGEST = cast(Any, SimpleNamespace(commit=lambda: None, coding=None, quorum=2, is_outdated=False))


class HistoryGenerator:
    """Generates histories. Each uses a random subset of steps and values, since with all of them any one would be too
    rare.
    """

    def __init__(self, seed: int, kinds: dict[str, int], kind_probability: float = 0.45) -> None:
        self._random = rng = random.Random(seed)
        self._weights = {
            kind: weight for kind, weight in kinds.items()
            if kind in ("store", "remove", "compare") or rng.random() < kind_probability
        }
        self._waits = rng.sample(WAITS_S, 3)
        self._jumps = rng.choice([[0.0, 2.0, 30.0], [0.0, 30.0, 3600.0], [0.0, 5.0, 20 * 3600.0], CLOCK_JUMPS_S])
        self._restart_modes = rng.sample(RESTART_MODES, rng.choice([1, 2, 6]))
        self._roots, self._names = rng.choice([1, 1, 2]), rng.choice([["a"], ["a"], NAMES])
        self.size, self.quorum = rng.choice([3, 3, 4, 5]), rng.choice([1, 2, 2, 3])

    def steps(self, limit: int) -> list[Step]:
        """Return a random number of steps, fewer than `limit`."""
        return [self._step(self._weights) for _ in range(self._random.randrange(limit))]

    def _step(self, weights: dict[str, int]) -> Step:
        rng = self._random
        (kind,) = rng.choices(list(weights), list(weights.values()))
        node, other, root = rng.randrange(5), rng.randrange(5), rng.randrange(self._roots)
        args: dict[str, Step] = {
            "store": (node, root, rng.choice(self._names), rng.choice([None, None, None, 3600.0, 40 * DAY_S])),
            "remove": (node, rng.choice([str(ROOTS[root]), "a"])),
            "restore": (node, rng.choice([str(ROOTS[root]), "a"])),
            "compare": (node, other), "deaf": (node, other), "lose_answers": (node, other),
            "cut": ({node, other},), "restart": (node, rng.choice(self._restart_modes)),
            "leap": (node, rng.choice(self._jumps)), "leap_all": (rng.choice(self._jumps),),
            "wait": (rng.choice(self._waits),), "level": (), "heal": (),
        }
        if kind == "meanwhile":
            plain = {kind: weight for kind, weight in weights.items() if kind in INJECTABLE}
            return (kind, rng.randrange(12), self._step(plain))
        return (kind, *args.get(kind, (node,)))

    def long_partition(self) -> list[Step]:
        """Return a history in which both sides of a partition forget each other and purge tombstones before it heals.
        """
        purges = [("purge", number) for number in self._random.sample(range(5), 5)]
        cut = [("cut", {self._random.randrange(5)}) for _ in range(2)]
        return [
            *self.steps(4), cut[0], *self.steps(4), ("heal",), *self.steps(4), ("store", 0, 0, "t"), ("remove", 0, "t"),
            ("wait", DAY_S), *self._random.choice([[("level",)], self.steps(3)]), cut[1], *self.steps(4),
            *FORGET_STEPS, *self.steps(4), ("wait", 100 * DAY_S), *purges, *self.steps(3), ("heal",), *self.steps(6),
        ]


def play(history: History, step: Step) -> None:
    """Run one step. Node numbers are taken modulo the cluster size."""
    verb, *args = step
    ids = history.ids

    def node(at: int) -> str:
        return ids[args[at] % len(ids)]

    if verb == "store":
        history.store(node(0), *args[1:])
    elif verb == "remove":
        history.remove(node(0), args[1])
    elif verb == "restore":
        history.restore(node(0), args[1])
    elif verb == "compare":
        history.compare(node(0), node(1))
    elif verb == "cut":
        history.partition({ids[number % len(ids)] for number in args[0]})
    elif verb == "heal":
        history.partition(set())
        history.blocked, history.responses_lost, history.slow = set(), set(), set()
    elif verb == "deaf":
        history.blocked ^= {(node(0), node(1))}
    elif verb == "lose_answers":
        history.responses_lost ^= {(node(0), node(1))}
    elif verb == "slow":
        history.slow ^= {node(0)}
    elif verb == "restart":
        history.restart(node(0), args[1])
    elif verb == "leap":
        history.ahead_ms[node(0)] = int(args[1] * 1000)
    elif verb == "leap_all":
        history.ahead_ms = dict.fromkeys(ids, int(args[0] * 1000))
    elif verb == "wait":
        history.advance(args[0])
    elif verb == "level":
        history.sync_all()
    elif verb == "strike":
        history.forget_other_side(node(0))
    elif verb == "purge":
        history.purge(node(0))
    elif verb == "drain":
        history.draining ^= {node(0)}
    elif verb == "full":
        catalog = history.nodes[node(0)].catalog
        catalog.max_records = sum(catalog._counts)
    elif verb == "meanwhile":
        history.injected = [(args[0], lambda: play(history, args[1]))]


@pytest.fixture
def history(tmp_path: Path) -> Iterator[History]:
    history = History(tmp_path, 3, 2)
    yield history
    history.close()


def remove_with_clock_ahead(history: History) -> None:
    """Let n1, whose clock is ahead, remove the name `a` without the other nodes learning of it."""
    history.partition({"n1"})
    history.ahead_ms["n1"] = 60_000
    history.remove("n1", "a")
    history.partition(set())
    history.ahead_ms["n1"] = 0


def test_late_rejoin_respects_expiry_and_renewal(history: History) -> None:
    for name in ("", "a"):
        history.store("n0", 0, name, 10 * DAY_S)
    history.heal()
    history.partition({"n2"})
    history.advance(5 * DAY_S)
    history.store("n0", 0, "a", 300 * DAY_S)
    for _ in range(2):
        history.advance(100 * DAY_S)
        history.forget_other_side("n0")
        history.purge("n0")
    history.restart("n2", "clean")
    history.heal()
    assert [[name for _, name in history.live(id)] for id in history.ids] == [["a"]] * 3
    history.advance(100 * DAY_S)
    history.heal()
    assert [history.live(id) for id in history.ids] == [{}] * 3


def test_store_outranks_tombstone_synced_meanwhile(history: History) -> None:
    history.store("n0", 0, "a")
    remove_with_clock_ahead(history)
    history.blocked = {("n0", "n1")}
    history.injected = [(2, lambda: history.sync_all())]  # n1 was not reached; n2 has accepted the pin
    history.store("n0", 0, "a")
    history.heal()
    assert [len(history.live(id)) for id in history.ids] == [1] * 3


def test_full_catalog_still_reports_tombstones(history: History) -> None:
    history.store("n0", 0, "a")
    remove_with_clock_ahead(history)
    history.nodes["n1"].catalog.max_records = 1
    node = history.nodes["n0"]
    pins = [Pin(ROOTS[number], "a", 1, None, 1, 1, 1, 1, "n0") for number in range(2)]
    publish_pins(
        history.services["n0"], INGEST, pins,
        rights.MEMBER_RIGHTS
    )
    assert node.catalog.counts() == (2, 0)
    history.heal()
    assert [len(history.live(id)) for id in history.ids] == [2] * 3


def test_each_of_many_pins_outranks_its_tombstone(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pins were removed one by one, and need more messages than a store has attempts."""
    monkeypatch.setattr(meta_catalog, "BATCH", 1)
    names = [f"a{number}" for number in range(meta_catalog.ATTEMPTS + 1)]
    for name in names:
        history.store("n0", 0, name)
    history.partition({"n1"})
    history.ahead_ms["n1"] = 60_000
    for name in names:
        history.remove("n1", name)
    history.partition(set())
    history.ahead_ms["n1"] = 0
    pins = [Pin(ROOTS[0], name, 1, None, 1, 1, 1, 1, "n0") for name in names]
    publish_pins(
        history.services["n0"], INGEST, pins,
        rights.MEMBER_RIGHTS
    )
    history.heal()
    assert [len(history.live(id)) for id in history.ids] == [len(names)] * 3


def test_drain_waits_until_pins_are_replicated(history: History) -> None:
    """n1 and n2 have no space for the pins at first, so they would be lost if n0 left."""
    for id in ("n1", "n2"):
        history.nodes[id].catalog.max_records = 0
    history.write_quorum = 1
    history.store("n0", 0, "a")
    history.draining = {"n0"}
    services = history.services["n0"]
    services.audit = SimpleNamespace(is_drained=True)
    services.disk_manager = SimpleNamespace(disks=SimpleNamespace(unavailable=list))
    services.master_keys = SimpleNamespace(keyring=SimpleNamespace(keys={}))
    services.cluster.cap_replicas = lambda copies: min(copies, 2)
    services.config.cluster.write_quorum = 2
    assert not drain.is_drained(services)
    history.nodes["n1"].catalog.max_records = 1
    assert not drain.is_drained(services)
    history.nodes["n2"].catalog.max_records = 1
    history.blocked = {("n0", "n2")}
    assert not drain.is_drained(services)
    history.blocked = set()
    assert drain.is_drained(services)
    assert [len(history.live(id)) for id in history.ids] == [1] * 3


def find_failure(folder: Path, size: int, quorum: int, steps: list[Step]) -> str:
    """Run the steps, heal and check; check again after purging tombstones and restarting all nodes.

    Return the first failure's message, or an empty string.
    """
    history = History(folder, size, quorum)
    try:
        for step in steps:
            play(history, step)
        history.heal()
        history.check()
        history.advance(200 * DAY_S)
        for id in history.ids:
            history.purge(id)
        for id in history.ids:
            history.restart(id, "clean")
        history.heal()
        history.check()
    except AssertionError as error:
        return str(error).partition("\n")[0]
    finally:
        history.close()
        shutil.rmtree(folder)
    return ""


def check_history(factory: pytest.TempPathFactory, generator: HistoryGenerator, steps: list[Step]) -> None:
    """If the steps break an invariant, shrink them and fail with the shorter history."""
    def failure(steps: list[Step]) -> str:
        return find_failure(factory.mktemp("history"), generator.size, generator.quorum, steps)

    if not failure(steps):
        return
    at = len(steps) - 1
    while at >= 0:
        fewer = steps[:at] + steps[at + 1 :]
        steps, at = (fewer if failure(fewer) else steps), at - 1
    pytest.fail(f"{failure(steps)}: {generator.size} nodes, write_quorum {generator.quorum}, {steps}")


@pytest.mark.trouble
def test_random_histories_keep_acknowledged_writes_and_converge(
    tmp_path_factory: pytest.TempPathFactory
) -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + 2 * COUNT):
        generator = HistoryGenerator(seed, WEIGHTS)
        check_history(tmp_path_factory, generator, generator.steps(30))


@pytest.mark.trouble
def test_partition_beyond_tombstone_ttl_loses_no_writes(
    tmp_path_factory: pytest.TempPathFactory
) -> None:
    kinds = {"store": 5, "remove": 3, "compare": 8, "wait": 3, "restart": 1, "restore": 1, "leap": 1, "level": 1,
             "drain": 1, "deaf": 1, "lose_answers": 1, "meanwhile": 2}
    for seed in range(FIRST_SEED, FIRST_SEED + COUNT):
        generator = HistoryGenerator(seed, kinds)
        check_history(tmp_path_factory, generator, generator.long_partition())
