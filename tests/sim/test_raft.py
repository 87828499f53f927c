"""Raft under random crashes, pauses and network faults: client histories are linearizable and all tables converge."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from devtools.harness.linearizability import Operation, is_linear
from p2pfs.core.raft import leader, log, state_machine
from p2pfs.core.raft.log import Position
from tests.sim.ledgers import Data, Node, World

KEYS = "xy"
UNCONFIRMED_S = 0.1
"""How long a forgotten voter that returns may accept changes before it learns that the others recovered without it."""
FAULTS = [
    "crash", "crash", "pause", "pause", "cut", "cut", "cut", "heal", "weather", "stop", "disk", "power", "transfer",
]
PATIENCE_S = 0.5
"""Shorter than the election timeout, or no client would write while two nodes both act as leader. After it, a client
gives up and the outcome of its write is unknown.
"""


@pytest.fixture(autouse=True)
def _small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the message and memory limits to a few entries, to exercise the code for long logs."""
    monkeypatch.setattr(log, "KEPT_BYTES", 1500)
    monkeypatch.setattr(leader, "MAX_ENTRIES", 3)
    monkeypatch.setattr(state_machine, "MAX_ENTRIES", 3)


@dataclass(slots=True)
class Request(Operation):
    """A client operation and its position in the log."""

    at: Position = Position(0, 0)  # noqa: RUF009  a tuple
    """The entry of a write, or the last applied entry of the table that was read."""
    is_proposed: bool = False
    """Some leader accepted the proposal."""

    @property
    def may_have_happened(self) -> bool:
        """Whether the operation took effect, or may have."""
        return self.kind == "read" or self.is_proposed


class Client:
    """Sends one request at a time to one node.

    Some clients only read: a write to a partitioned leader blocks, and a blocked client would miss that leader's stale
    reads.
    """

    def __init__(self, world: World, node: Node, name: str, history: list[Request], only_reads: bool) -> None:
        self._kinds = ["read"] if only_reads else ["read", "put", "put", "swap", "swap", "delete"]
        self._world = world
        self._node = node
        self._name = name
        self._history = history
        self._chance = random.Random(world.chance.random())
        self._seen: dict[str, str | None] = {}
        self._count = 0
        self._is_closed = False
        self._self = world.outside
        """A client runs outside its node, and survives the node's crash."""
        self.next()

    def close(self) -> None:
        self._is_closed = True

    def next(self) -> None:
        self._world.after(self._chance.expovariate(8.0), self._self, self._begin)

    def _begin(self) -> None:
        if self._is_closed:
            return
        self._count += 1
        kind = self._chance.choice(self._kinds)
        key = self._chance.choice(KEYS)
        value = None if kind == "delete" else f"{self._name}{self._count}"
        kind = "put" if kind == "delete" else kind
        one = Request(kind, key, self._world.now, value, self._seen.get(key))
        self._history.append(one)
        self._current = one
        self._world.after(PATIENCE_S, self._self, lambda: self._end(one))
        self._try(one)

    def _end(self, one: Request) -> None:
        if self._current is one:
            self._current = None
            self.next()

    def _done(self, one: Request, result: object, at: Position) -> None:
        if self._current is one:
            one.returned, one.result, one.at = self._world.now, result, at
            if one.kind == "read" or result:
                self._seen[one.key] = one.value if one.kind != "read" else result  # type: ignore[assignment]
            self._end(one)

    def _again(self, one: Request) -> None:
        if self._current is one:
            self._world.after(0.2, self._self, lambda: self._try(one))

    def _try(self, one: Request) -> None:
        """Let the node forward the request to the node that it believes to be the leader."""
        world, node = self._world, self._node
        if self._current is not one:
            return
        if node.down_since is not None or node.is_paused:
            self._again(one)
            return
        guess = node.keeper.leader or self._chance.choice(node.keeper.voters or (node.id,))
        leader, life = world.nodes[guess.partition("/")[0]], node.life

        def answered(outcome: bool | None, at: Position) -> None:
            if outcome is None:
                self._again(one)
            else:
                self._done(one, outcome, at)

        def told(seq: int | None) -> None:
            if seq is None:
                self._again(one)
            else:
                node.read(seq, lambda: self._done(
                    one, node.disk.data.rows.get(one.key, (None, 0))[0], node.level.position
                ))

        def ask() -> None:
            if one.kind == "read":
                seq = leader.keeper.reading(leader.now_s)
                world.send(leader, node, lambda: told(seq))
            else:
                body = json.dumps([one.kind, one.key, one.expected, one.value]).encode()
                one.is_proposed |= leader.keeper.is_leader
                leader.propose(body, lambda *outcome: world.send(leader, node, lambda: answered(*outcome)))

        assert life == node.life
        if leader is node:
            ask()
        else:
            world.send(node, leader, ask)


class Faults:
    """Injects random faults, which may overlap."""

    def __init__(self, world: World, chance: random.Random, kinds: list[str] = FAULTS) -> None:
        self._world = world
        self._kinds = kinds
        self._chance = chance

    def next(self) -> None:
        world, chance = self._world, self._chance
        names = list(world.nodes)
        leaders = [name for name, node in world.nodes.items() if node.keeper.is_leader]
        node = world.nodes[chance.choice(leaders if leaders and chance.random() < 0.5 else names)]
        kind = chance.choice(self._kinds)
        if kind == "heal":
            world.cuts.clear()
        elif kind == "cut":
            share = chance.choice([0.5, 1.0, 1.0])
            others = {name for name in names if name != node.name and chance.random() < share}
            ways = chance.choice([(True, False), (False, True), (True, True), (True, True)])
            world.cuts |= {(node.name, other) for other in others if ways[0]}
            world.cuts |= {(other, node.name) for other in others if ways[1]}
        elif kind == "power":
            for other in world.nodes.values():
                if other.down_since is None:
                    self._crash(other)
        elif kind == "weather":
            world.loss, world.doubling, world.lateness = (chance.choice([0.0, 0.05, 0.2]) for _ in range(3))
        elif node.down_since is None and not node.is_paused:
            if kind == "transfer":
                for voter in node.keeper.responsive_voters(node.now_s)[:1]:
                    node.do(node.keeper.transfer(node.now_s, voter))
            elif kind == "pause":
                node.is_paused = True
                self._later(lambda: world.resume(node) if node.is_paused else None)
            else:
                if kind == "stop":
                    node.do(node.keeper.resign(node.now_s))
                self._crash(node)
                if kind == "disk" and self._may_lose(node):
                    node.lose_disk()

    def _crash(self, node: Node) -> None:
        node.crash()
        self._later(lambda: node.start() if node.down_since is not None and not node.is_lost else None)

    def burn(self) -> None:
        """Destroy a member permanently. It is forgotten some time later."""
        left = [node for node in self._world.nodes.values() if not node.is_lost]
        node = self._chance.choice(left)
        copies = [(other.disk.synced.level, other.keeper.level) for other in left if other is not node]
        if any(synced.voters and not synced.patched and not level.patched for synced, level in copies):
            node.is_lost = True
            if node.down_since is None:
                node.crash()
            self._later(lambda: self._world.strike(node))

    def restore(self, copies: dict[str, Data], is_noticed: bool) -> None:
        """Restore the old disks of some or all nodes."""
        chance = self._chance
        count = chance.choice([chance.randint(1, len(copies)), len(copies) // 2 + 1])
        restored, are_others_late = chance.sample(sorted(copies), k=count), chance.random() < 0.7
        for name, node in self._world.nodes.items():
            if name in restored or are_others_late:
                node.crash()
            if name in restored:
                node.restore(copies[name], is_noticed)
                node.start()
        self._world.run(chance.choice([0.0, 2.0, 6.0]))

    def _later(self, what: object) -> None:
        self._world.after(self._chance.choice([0.1, 0.5, 1.0, 4.0]), self._world.outside, what)  # type: ignore[arg-type]

    def _may_lose(self, node: Node) -> bool:
        """Return whether a majority of every voter configuration in any log would still have its disks without this
        one.
        """
        ids = {other.id for other in self._world.nodes.values() if other is not node and not other.is_lost}
        for other in self._world.nodes.values():
            data = other.disk.data
            for voters in [data.level.voters, *(entry.voters for entry in data.entries.values())]:
                if voters and len(ids & set(voters)) <= len(voters) // 2:
                    return False
        return True


def is_level(world: World) -> bool:
    """Return whether there is a leader, and all tables have applied the same entries."""
    nodes = [node for node in world.nodes.values() if not node.is_lost]
    levels = {(node.level.position, node.level.hash) for node in nodes}
    return bool(world.leaders) and len(levels) == 1 and not any(node.level.patched for node in nodes)


def calm_down(world: World) -> None:
    """End all faults and wait for a leader."""
    world.cuts.clear()
    world.loss = world.doubling = world.lateness = 0.0
    for node in world.nodes.values():
        if node.down_since is not None and not node.is_lost:
            node.start()
        world.resume(node)
    assert any(world.leaders or world.run(1) for _ in range(20)), "nobody can read or write"


def end(world: World) -> None:
    """Heal the cluster, and check that the tables of all surviving nodes become equal."""
    calm_down(world)
    assert any(is_level(world) or world.run(1) for _ in range(60)), "they do not become level"
    rows = [node.disk.data.rows for node in world.nodes.values() if not node.is_lost]
    assert all(row == rows[0] for row in rows), "tables differ"


def clients_of(world: World, history: list[Request]) -> list[Client]:
    """Create a writer and a reader for each node."""
    return [
        Client(world, node, f"{node.name}{only_reads:d}", history, only_reads)
        for only_reads in (False, True) for node in world.nodes.values()
    ]


def live(seed: int) -> None:
    """Run one history of faults. It must be linearizable, and all nodes must end with the same table."""
    print("seed", seed)
    chance = random.Random(seed)
    size = chance.choice([1, 2, 3, 3, 4, 5, 5])
    world = World(seed, size, chance.randint(1, size))
    history: list[Request] = []
    clients = clients_of(world, history)
    faults = Faults(world, chance)
    world.run(2)
    for _ in range(15):
        faults.next()
        world.run(chance.choice([0.1, 0.5, 1.5]))
    for client in clients:
        client.close()
    end(world)
    assert is_linear(one for one in history if one.may_have_happened), "what clients saw has no order"


def survive(seed: int) -> int:
    """Run a history in which members are destroyed and forgotten. Returns how often the quorum was lost.

    The survivors must recover everything that any of them had synced. Then some members that were forgotten by mistake
    return.
    """
    print("seed", seed)
    chance = random.Random(seed)
    size = chance.choice([2, 3, 4, 5, 5, 6, 7])
    world = World(seed, size, chance.randint(1, min(5, size)))
    world.may_split = True
    history: list[Request] = []
    clients = clients_of(world, history)
    faults = Faults(world, chance)
    world.run(2)
    for _ in range(15):
        if chance.random() < 0.3:
            faults.burn()
        if chance.random() < 0.7:
            faults.next()
        world.run(chance.choice([0.1, 0.5, 1.5]))
    calm_down(world)
    lost = [node for node in world.nodes.values() if node.is_lost]
    for node in chance.sample(lost, k=chance.randint(0, len(lost))):
        node.is_lost = False
        node.start()
        world.strike(node, is_struck=False)
    world.run(3)
    for client in clients:
        client.close()
    end(world)
    there = next(node for node in world.nodes.values() if not node.is_lost)
    order = world.order_up_to(there.level.position) | {Position(0, 0)}
    happened = (one for one in history if one.at in order and one.may_have_happened)
    assert is_linear(happened), "what clients saw has no order"
    done = [one for one in history if one.kind != "read" and one.at.seq]
    for era in world.eras.values():
        gone = [one for one in done if one.returned <= era.begun and one.at not in era.entries]
        assert not [one for one in gone if one.at in era.synced], "a survivor had what was acknowledged, and it is lost"
        done = [one for one in done if one not in gone]
    late = [one.returned for one in done if one.at not in order]
    assert not late or max(late) - min(late) < UNCONFIRMED_S, "what was acknowledged is lost"
    return len(world.eras)


def roll_back(seed: int) -> int:
    """Run a history in which voters are restored from old copies. Returns the number of conflicts.

    All nodes must converge on one history, and keep as conflicts what they had applied from another.
    """
    print("seed", seed)
    chance = random.Random(seed)
    size, is_noticed = chance.choice([1, 2, 3, 3, 3, 4, 5, 5]), chance.random() < 0.3
    world = World(seed, size, chance.randint(1, size))
    world.may_fork = True
    clients = clients_of(world, [])
    faults = Faults(world, chance, [kind for kind in FAULTS if kind != "disk"])
    for _ in range(2):
        world.run(2)
        whole = {name: node.disk.synced for name, node in world.nodes.items() if not node.disk.synced.level.patched}
        copies = {name: data.copy() for name, data in whole.items() if data.level.voters}
        for _ in range(4):
            faults.next()
            world.run(chance.choice([0.1, 0.5, 1.5]))
        calm_down(world)
        faults.restore(copies, is_noticed)
        for _ in range(3):
            faults.next()
            world.run(chance.choice([0.1, 0.5, 1.5]))
        calm_down(world)
    for client in clients:
        client.close()
    end(world)
    kept = set().union(*(node.conflicts() for node in world.nodes.values()))
    history, hash = set(), next(iter(world.nodes.values())).level.hash
    while hash:
        history.add(hash)
        hash = world.parents[hash]
    written = {(json.loads(entry.body)[3], entry.seq): entry for entry in world.acknowledged}
    for data in (data for node in world.nodes.values() for data in node.set_aside):
        for key, row in data.rows.items():
            is_lost = row in written and written[row].hash not in history
            assert not is_lost or (key, row) in kept, "an acknowledged row of a discarded history is not kept"
    return len(kept)


@pytest.mark.parametrize("first", range(0, 160, 40))
def test_nodes_converge_after_voters_were_rolled_back(first: int) -> None:
    assert sum(map(roll_back, range(first, first + 40))) > 5, "many histories fork"


@pytest.mark.parametrize("first", range(0, 400, 40))
def test_what_clients_see_has_an_order_and_all_tables_end_equal(first: int) -> None:
    """These seeds catch a lease that starts at the response, reads without a lease, and two votes in one term."""
    for seed in range(first, first + 40):
        live(seed)


@pytest.mark.parametrize("first", range(0, 200, 40))
def test_members_that_are_left_go_on_with_all_that_any_of_them_has(first: int) -> None:
    """These seeds catch survivors that do not ask every member, and forgotten voters that return and carry on."""
    assert sum(map(survive, range(first, first + 40))) > 30, "most keepers are lost in most histories"


@settings(phases=[Phase.explicit, Phase.generate])
@given(st.integers(0, 2**32))
def test_so_do_histories_that_nobody_has_run_before(seed: int) -> None:
    """`make properties` runs this with a thousand new seeds."""
    live(seed)
    survive(seed)
    roll_back(seed)


def test_the_search_for_an_order_finds_what_has_none() -> None:
    def done(kind: str, called: float, returned: float, result: object, value: object = None) -> Operation:
        return Operation(kind, "x", called, value, "a", returned, result)

    write = done("put", 0, 1, True, "a")
    assert is_linear([write, done("read", 0.5, 3, None), done("read", 2, 3, "a")])
    assert not is_linear([write, done("read", 2, 3, None)]), "an old value"
    swaps = [done("swap", 2, 4, True, "b"), done("swap", 3, 5, True, "c")]
    assert not is_linear([write, *swaps]), "both found the same"
    lost = Operation("put", "x", 0, "z")
    assert is_linear([lost, write, done("read", 2, 3, "a"), done("read", 4, 5, "z")]), "it may happen later"
    assert not is_linear([lost, write, done("read", 2, 3, "z"), done("read", 4, 5, "a")]), "but once"
