"""Raft under random crashes, pauses and network faults: client histories are linearizable and all tables converge."""

import json
import random
from dataclasses import dataclass

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from devtools.harness.linearizability import Operation, is_linear
from p2pfs.ledger.raft import leader, log, state_machine
from p2pfs.ledger.raft.log import Position
from tests.sim.raft_world import DiskState, RaftWorld, SimNode

KEYS = "xy"
UNCONFIRMED_S = 0.1
"""How long a forgotten voter that returns may accept changes before it learns that the others recovered without it."""
FAULTS = [
    "crash", "crash", "pause", "pause", "cut", "cut", "cut", "heal", "weather", "stop", "disk", "power", "transfer",
]
CLIENT_TIMEOUT_S = 0.5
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
class ClientRequest(Operation):
    """A client operation and its position in the log."""

    at: Position = Position(0, 0)  # noqa: RUF009  a tuple
    """The entry of a write, or the last applied entry of the table that was read."""
    is_proposed: bool = False
    """Some leader accepted the proposal."""

    @property
    def may_have_happened(self) -> bool:
        """Whether the operation took effect, or may have."""
        return self.kind == "read" or self.is_proposed


class SimClient:
    """Sends one request at a time to one node.

    Some clients only read: a write to a partitioned leader blocks, and a blocked client would miss that leader's stale
    reads.
    """

    def __init__(
        self, world: RaftWorld, node: SimNode, name: str, history: list[ClientRequest], only_reads: bool
    ) -> None:
        self._kinds = ["read"] if only_reads else ["read", "put", "put", "swap", "swap", "delete"]
        self._world = world
        self._node = node
        self._name = name
        self._history = history
        self._rng = random.Random(world.rng.random())
        self._seen: dict[str, str | None] = {}
        self._count = 0
        self._is_closed = False
        self._host = world.outside
        """A client runs outside its node, and survives the node's crash."""
        self.next()

    def close(self) -> None:
        self._is_closed = True

    def next(self) -> None:
        self._world.after(self._rng.expovariate(8.0), self._host, self._begin)

    def _begin(self) -> None:
        if self._is_closed:
            return
        self._count += 1
        kind = self._rng.choice(self._kinds)
        key = self._rng.choice(KEYS)
        value = None if kind == "delete" else f"{self._name}{self._count}"
        kind = "put" if kind == "delete" else kind
        request = ClientRequest(kind, key, self._world.now, value, self._seen.get(key))
        self._history.append(request)
        self._current = request
        self._world.after(CLIENT_TIMEOUT_S, self._host, lambda: self._end(request))
        self._try(request)

    def _end(self, request: ClientRequest) -> None:
        if self._current is request:
            self._current = None
            self.next()

    def _done(self, request: ClientRequest, result: object, at: Position) -> None:
        if self._current is request:
            request.returned, request.result, request.at = self._world.now, result, at
            if request.kind == "read" or result:
                self._seen[request.key] = request.value if request.kind != "read" else result  # type: ignore[assignment]
            self._end(request)

    def _retry(self, request: ClientRequest) -> None:
        if self._current is request:
            self._world.after(0.2, self._host, lambda: self._try(request))

    def _try(self, request: ClientRequest) -> None:
        """Let the node forward the request to the node that it believes to be the leader."""
        world, node = self._world, self._node
        if self._current is not request:
            return
        if node.down_since is not None or node.is_paused:
            self._retry(request)
            return
        guess = node.raft.leader or self._rng.choice(node.raft.voters or (node.id,))
        leader, incarnation = world.nodes[guess.partition("/")[0]], node.incarnation

        def on_outcome(outcome: bool | None, at: Position) -> None:
            if outcome is None:
                self._retry(request)
            else:
                self._done(request, outcome, at)

        def on_read_index(seq: int | None) -> None:
            if seq is None:
                self._retry(request)
            else:
                node.read(seq, lambda: self._done(
                    request, node.disk.data.rows.get(request.key, (None, 0))[0], node.applied.position
                ))

        def submit() -> None:
            if request.kind == "read":
                seq = leader.raft.read_index(leader.now_s)
                world.send(leader, node, lambda: on_read_index(seq))
            else:
                body = json.dumps([request.kind, request.key, request.expected, request.value]).encode()
                request.is_proposed |= leader.raft.is_leader
                leader.propose(body, lambda *outcome: world.send(leader, node, lambda: on_outcome(*outcome)))

        assert incarnation == node.incarnation
        if leader is node:
            submit()
        else:
            world.send(node, leader, submit)


class FaultInjector:
    """Injects random faults, which may overlap."""

    def __init__(self, world: RaftWorld, rng: random.Random, kinds: list[str] = FAULTS) -> None:
        self._world = world
        self._kinds = kinds
        self._rng = rng

    def next(self) -> None:
        world, rng = self._world, self._rng
        names = list(world.nodes)
        leaders = [name for name, node in world.nodes.items() if node.raft.is_leader]
        node = world.nodes[rng.choice(leaders if leaders and rng.random() < 0.5 else names)]
        kind = rng.choice(self._kinds)
        if kind == "heal":
            world.cuts.clear()
        elif kind == "cut":
            share = rng.choice([0.5, 1.0, 1.0])
            others = {name for name in names if name != node.name and rng.random() < share}
            ways = rng.choice([(True, False), (False, True), (True, True), (True, True)])
            world.cuts |= {(node.name, other) for other in others if ways[0]}
            world.cuts |= {(other, node.name) for other in others if ways[1]}
        elif kind == "power":
            for other in world.nodes.values():
                if other.down_since is None:
                    self._crash(other)
        elif kind == "weather":
            world.loss, world.duplication, world.lateness = (rng.choice([0.0, 0.05, 0.2]) for _ in range(3))
        elif node.down_since is None and not node.is_paused:
            if kind == "transfer":
                for voter in node.raft.responsive_voters(node.now_s)[:1]:
                    node.execute(node.raft.transfer(node.now_s, voter))
            elif kind == "pause":
                node.is_paused = True
                self._later(lambda: world.resume(node) if node.is_paused else None)
            elif kind == "stop":
                node.execute(node.raft.prepare_stop(node.now_s))
                world.after(rng.choice([0.0, 0.01, 0.5]), node, lambda: self._stop(node))
            else:
                self._crash(node)
                if kind == "disk" and self._may_lose(node):
                    node.lose_disk()

    def _stop(self, node: SimNode) -> None:
        node.execute(node.raft.step_down(node.now_s))
        self._crash(node)

    def _crash(self, node: SimNode) -> None:
        node.crash()
        self._later(lambda: node.start() if node.down_since is not None and not node.is_lost else None)

    def destroy(self) -> None:
        """Destroy a member permanently. It is forgotten some time later."""
        left = [node for node in self._world.nodes.values() if not node.is_lost]
        node = self._rng.choice(left)
        copies = [(other.disk.synced.applied, other.raft.applied) for other in left if other is not node]
        if any(synced.voters and not synced.snapshot_seq and not applied.snapshot_seq for synced, applied in copies):
            node.is_lost = True
            if node.down_since is None:
                node.crash()
            self._later(lambda: self._world.forget(node))

    def restore(self, copies: dict[str, DiskState], is_noticed: bool) -> None:
        """Restore the old disks of some or all nodes."""
        rng = self._rng
        count = rng.choice([rng.randint(1, len(copies)), len(copies) // 2 + 1])
        restored, are_others_late = rng.sample(sorted(copies), k=count), rng.random() < 0.7
        for name, node in self._world.nodes.items():
            if name in restored or are_others_late:
                node.crash()
            if name in restored:
                node.restore(copies[name], is_noticed)
                node.start()
        self._world.run(rng.choice([0.0, 2.0, 6.0]))

    def _later(self, event: object) -> None:
        self._world.after(self._rng.choice([0.1, 0.5, 1.0, 4.0]), self._world.outside, event)  # type: ignore[arg-type]

    def _may_lose(self, node: SimNode) -> bool:
        """Return whether a majority of every voter configuration in any log would still have its disks without this
        one.
        """
        ids = {other.id for other in self._world.nodes.values() if other is not node and not other.is_lost}
        for other in self._world.nodes.values():
            data = other.disk.data
            for voters in [data.applied.voters, *(entry.voters for entry in data.entries.values())]:
                if voters and len(ids & set(voters)) <= len(voters) // 2:
                    return False
        return True


def has_converged(world: RaftWorld) -> bool:
    """Return whether there is a leader, and all tables have applied the same entries."""
    nodes = [node for node in world.nodes.values() if not node.is_lost]
    positions = {(node.applied.position, node.applied.hash) for node in nodes}
    return bool(world.leaders) and len(positions) == 1 and not any(node.applied.snapshot_seq for node in nodes)


def heal(world: RaftWorld) -> None:
    """End all faults and wait for a leader."""
    world.cuts.clear()
    world.loss = world.duplication = world.lateness = 0.0
    for node in world.nodes.values():
        if node.down_since is not None and not node.is_lost:
            node.start()
        world.resume(node)
    assert any(world.leaders or world.run(1) for _ in range(20)), "nobody can read or write"


def converge(world: RaftWorld) -> None:
    """Heal the cluster, and check that the tables of all surviving nodes become equal."""
    heal(world)
    assert any(has_converged(world) or world.run(1) for _ in range(60)), "they do not become level"
    rows = [node.disk.data.rows for node in world.nodes.values() if not node.is_lost]
    assert all(row == rows[0] for row in rows), "tables differ"


def make_clients(world: RaftWorld, history: list[ClientRequest]) -> list[SimClient]:
    """Create a writer and a reader for each node."""
    return [
        SimClient(world, node, f"{node.name}{only_reads:d}", history, only_reads)
        for only_reads in (False, True) for node in world.nodes.values()
    ]


def run_faults(seed: int) -> None:
    """Run one history of faults. It must be linearizable, and all nodes must end with the same table."""
    print("seed", seed)
    rng = random.Random(seed)
    size = rng.choice([1, 2, 3, 3, 4, 5, 5])
    world = RaftWorld(seed, size, rng.randint(1, size))
    history: list[ClientRequest] = []
    clients = make_clients(world, history)
    faults = FaultInjector(world, rng)
    world.run(2)
    for _ in range(15):
        faults.next()
        world.run(rng.choice([0.1, 0.5, 1.5]))
    for client in clients:
        client.close()
    converge(world)
    assert is_linear(request for request in history if request.may_have_happened), "what clients saw has no order"


def run_quorum_loss(seed: int) -> int:
    """Run a history in which members are destroyed and forgotten. Returns how often the quorum was lost.

    The survivors must recover everything that any of them had synced. Then some members that were forgotten by mistake
    return.
    """
    print("seed", seed)
    rng = random.Random(seed)
    size = rng.choice([2, 3, 4, 5, 5, 6, 7])
    world = RaftWorld(seed, size, rng.randint(1, min(5, size)))
    world.may_split = True
    history: list[ClientRequest] = []
    clients = make_clients(world, history)
    faults = FaultInjector(world, rng)
    world.run(2)
    for _ in range(15):
        if rng.random() < 0.4:
            faults.destroy()
        if rng.random() < 0.7:
            faults.next()
        world.run(rng.choice([0.1, 0.5, 1.5]))
    heal(world)
    lost = [node for node in world.nodes.values() if node.is_lost]
    for node in rng.sample(lost, k=rng.randint(0, len(lost))):
        node.is_lost = False
        node.start()
        world.forget(node, is_forgotten=False)
    world.run(3)
    for client in clients:
        client.close()
    converge(world)
    survivor = next(node for node in world.nodes.values() if not node.is_lost)
    order = world.order_up_to(survivor.applied.position) | {Position(0, 0)}
    happened = (request for request in history if request.at in order and request.may_have_happened)
    assert is_linear(happened), "what clients saw has no order"
    done = [request for request in history if request.kind != "read" and request.at.seq]
    for epoch in world.epochs.values():
        gone = [request for request in done if request.returned <= epoch.begun and request.at not in epoch.entries]
        assert not [request for request in gone if request.at in epoch.synced], (
            "a survivor had what was acknowledged, and it is lost"
        )
        done = [request for request in done if request not in gone]
    late = [request.returned for request in done if request.at not in order]
    assert not late or max(late) - min(late) < UNCONFIRMED_S, "what was acknowledged is lost"
    return len(world.epochs)


def run_rollback(seed: int) -> int:
    """Run a history in which voters are restored from old copies. Returns the number of conflicts.

    All nodes must converge on one history, and keep as conflicts what they had applied from another.
    """
    print("seed", seed)
    rng = random.Random(seed)
    size, is_noticed = rng.choice([1, 2, 3, 3, 3, 4, 5, 5]), rng.random() < 0.3
    world = RaftWorld(seed, size, rng.randint(1, size))
    world.may_fork = True
    clients = make_clients(world, [])
    faults = FaultInjector(world, rng, [kind for kind in FAULTS if kind != "disk"])
    for _ in range(2):
        world.run(2)
        whole = {
            name: node.disk.synced for name, node in world.nodes.items() if not node.disk.synced.applied.snapshot_seq
        }
        copies = {name: data.copy() for name, data in whole.items() if data.applied.voters}
        for _ in range(4):
            faults.next()
            world.run(rng.choice([0.1, 0.5, 1.5]))
        heal(world)
        faults.restore(copies, is_noticed)
        for _ in range(3):
            faults.next()
            world.run(rng.choice([0.1, 0.5, 1.5]))
        heal(world)
    for client in clients:
        client.close()
    converge(world)
    kept = set().union(*(node.conflicts() for node in world.nodes.values()))
    history, hash = set(), next(iter(world.nodes.values())).applied.hash
    while hash:
        history.add(hash)
        hash = world.parents[hash]
    written = {(json.loads(entry.body)[3], entry.seq): entry for entry in world.acknowledged}
    for data in (data for node in world.nodes.values() for data in node.set_aside):
        for key, row in data.rows.items():
            is_lost = row in written and written[row].hash not in history
            assert not is_lost or (key, row) in kept, "an acknowledged row of a discarded history is not kept"
    return len(kept)


def batches(seeds: int) -> list[object]:
    """Return the first seed of each batch of 40. `make test` runs the first batch, and CI all of them."""
    return [pytest.param(first, marks=pytest.mark.trouble if first else ()) for first in range(0, seeds, 40)]


@pytest.mark.trouble
@pytest.mark.parametrize("first", batches(160))
def test_nodes_converge_after_voters_were_rolled_back(first: int) -> None:
    assert sum(map(run_rollback, range(first, first + 40))) > 5, "many histories fork"


@pytest.mark.trouble
@pytest.mark.parametrize("first", batches(400))
def test_history_is_linearizable_and_tables_converge(first: int) -> None:
    """These seeds catch a lease that starts at the response, reads without a lease, and two votes in one term."""
    for seed in range(first, first + 40):
        run_faults(seed)


@pytest.mark.trouble
@pytest.mark.parametrize("first", batches(200))
def test_survivors_recover_all_synced_entries(first: int) -> None:
    """These seeds catch survivors that do not ask every member, and forgotten voters that return and carry on."""
    assert sum(map(run_quorum_loss, range(first, first + 40))) > 30, "most keepers are lost in most histories"


@pytest.mark.trouble
@settings(phases=[Phase.explicit, Phase.generate])
@given(st.integers(0, 2**32))
def test_random_seeds(seed: int) -> None:
    """`make check` runs this with more seeds, and new ones."""
    run_faults(seed)
    run_quorum_loss(seed)
    run_rollback(seed)


def test_checker_detects_non_linearizable_histories() -> None:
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
