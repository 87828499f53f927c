"""Simulates a Raft group in one process, acting as the caller of `p2pfs.core.raft.state_machine`.

Time is virtual, and each node's clock has its own rate. Disks lose unsynced writes, and the network drops, duplicates
and delays messages.
"""

from __future__ import annotations

import heapq
import json
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from p2pfs.core.raft.bootstrap import restarted
from p2pfs.core.raft.history import last_common
from p2pfs.core.raft.log import ERA
from p2pfs.core.raft.messages import AppendEntries, Message
from p2pfs.core.raft.state_machine import (
    AppliedState,
    LogEntry,
    NotLeader,
    Position,
    Raft,
    RaftTiming,
    Saved,
    SnapshotChunk,
    Step,
    Write,
)
from p2pfs.core.raft.voter_selection import VoterCandidate, next_voters

TICK_S = 0.1
TIMING = RaftTiming(beat_s=0.15, patience_s=0.6)
"""Short timeouts, so that a short history has many leaders."""
OUT_AFTER_S = 3.0
PAGE_ROWS = 2
Row = tuple[Any, int]
"""A value (None for a tombstone) and the index of its last change."""
Done = Callable[[bool | None, Position], None]


START = AppliedState()


@dataclass
class Data:
    """The contents of a disk."""

    term: int = 0
    vote: str = ""
    level: AppliedState = START
    entries: dict[int, LogEntry] = field(default_factory=dict)
    rows: dict[str, Row] = field(default_factory=dict)
    ledger: int = 1

    def copy(self) -> Data:
        return replace(self, entries=dict(self.entries), rows=dict(self.rows))

    def saved(self) -> Saved:
        return Saved(self.term, self.vote, self.level, tuple(self.entries[seq] for seq in sorted(self.entries)))


class Change(NamedTuple):
    """A disk transaction."""

    write: Write | None = None
    apply: tuple[LogEntry, ...] = ()
    level: AppliedState | None = None
    page: tuple[SnapshotChunk, dict[str, Row]] | None = None

    def run(self, data: Data) -> dict[Position, bool]:
        """Apply the transaction to `data`, and return the outcome of each command."""
        if self.write:
            data.term, data.vote = self.write.term, self.write.vote
            if self.write.cut is not None:
                data.entries = {seq: entry for seq, entry in data.entries.items() if seq <= self.write.cut}
            data.entries.update((entry.seq, entry) for entry in self.write.entries)
        if self.page:
            if self.page[0].after == 0:
                data.rows.clear()
            data.rows.update(self.page[1])
        outcomes = {entry.position: self._command(data.rows, entry) for entry in self.apply}
        if self.level:
            data.level = self.level
            data.entries = {seq: entry for seq, entry in data.entries.items() if seq > data.level.seq}
        return outcomes

    def _command(self, rows: dict[str, Row], entry: LogEntry) -> bool:
        if not entry.body:
            return True
        kind, key, expected, value = json.loads(entry.body)
        if kind == "swap" and rows.get(key, (None, 0))[0] != expected:
            return False
        rows[key] = (value, entry.seq)
        return True


class Era(NamedTuple):
    """A recovery epoch, begun by the survivors of a lost quorum."""

    begun: float
    entries: set[Position]
    """The entries that the epoch starts from."""
    synced: set[Position]
    """The entries that any member that was not forgotten had synced."""


class Disk:
    """A disk that keeps its synced transactions in a crash, plus an arbitrary prefix of the later ones."""

    def __init__(self, data: Data) -> None:
        self.data = data
        self.synced = data.copy()
        self._waiting: list[Change] = []

    def commit(self, change: Change) -> dict[Position, bool]:
        self._waiting.append(change)
        return change.run(self.data)

    def sync(self) -> None:
        for change in self._waiting:
            change.run(self.synced)
        self._waiting.clear()

    def crash(self, kept: float) -> None:
        del self._waiting[int(kept * (len(self._waiting) + 1)) :]
        self.sync()
        self.data = self.synced.copy()


class Node:
    """A member, with its disk, its process and its pending requests."""

    def __init__(self, world: World, name: str, data: Data) -> None:
        self.world = world
        self.name = name
        self.disk = Disk(data)
        self.set_aside: list[Data] = []
        """Tables whose history was discarded."""
        self.life = 0
        self.down_since: float | None = None
        self.is_paused = False
        self.is_lost = False
        """The operator believes that the machine is destroyed."""
        self.struck: set[str] = set()
        """The members that this node knows to have been forgotten."""
        self.copies: dict[str, str] = {}
        """The Raft id that each member last reported to this node."""
        self.held: list[Callable[[], None]] = []
        self.speed = world.chance.uniform(0.975, 1.025)
        self.start()

    @property
    def now_s(self) -> float:
        return 1000 + self.world.now * self.speed

    @property
    def id(self) -> str:
        return f"{self.name}/{self.disk.data.ledger}"

    @property
    def level(self) -> AppliedState:
        """The table's current applied state, without the pending steps."""
        return self.disk.data.level

    def start(self) -> None:
        self.down_since = None
        self.keeper = Raft(
            self.id, self.disk.data.saved(), self.world.timing, random.Random(self.world.chance.random()), self.now_s
        )
        if len(self.world.names) > 1:
            self.keeper.hold_back(self.now_s)
        self.copies.clear()
        self._steps: list[tuple[Step, tuple[SnapshotChunk, dict[str, Row]] | None]] = []
        self._is_writing = False
        self._proposed: dict[int, tuple[LogEntry, Done]] = {}
        self._readers: list[tuple[int, Callable[[], None]]] = []
        self.world.after(0.0, self, self._tick)
        self.world.after(0.0, self, self._look_around)

    def crash(self) -> None:
        self.life += 1
        self.down_since = self.world.now
        self.is_paused = False
        self.held.clear()
        self.disk.crash(self.world.chance.random())

    def lose_disk(self) -> None:
        self.disk = Disk(Data(ledger=next(self.world.ledgers)))

    def restore(self, copy: Data, is_noticed: bool) -> None:
        """Restore the disk while the node is down. A node notices copied files, but not a reverted machine snapshot."""
        self.disk = Disk(replace(copy.copy(), ledger=next(self.world.ledgers) if is_noticed else copy.ledger))

    def _supersede(self, term: int) -> None:
        self.set_aside.append(self.disk.data)
        level = restarted(self.keeper.voters, term).level
        self.disk = Disk(Data(level=level, ledger=next(self.world.ledgers)))
        self.life += 1
        self.start()

    def conflicts(self) -> set[tuple[str, Row]]:
        """Return the rows of the discarded tables that the node would keep as conflicts."""
        return {
            (key, row) for data in self.set_aside for key, row in data.rows.items()
            if row[1] > (last_common(data.level, self.level) or 0)
        }

    # --- steps ---------------------------------------------------------------------------------------

    def do(self, step: Step, page: tuple[SnapshotChunk, dict[str, Row]] | None = None) -> None:
        for entry in step.write.entries if step.write else ():
            is_new_era = entry.term >= ERA and entry.term % ERA == 0 and entry.term not in self.world.eras
            if is_new_era and not self.world.may_fork:
                self.world.eras[entry.term] = self._era()
        if step.lags:
            self._learn(step.lags.partition("/")[0])
        if self._steps and not page and not self._steps[-1][1] and self.world.chance.random() < 0.5:
            step = self._steps.pop()[0].then(step)
        self._steps.append((step, page))
        self._work()

    def _era(self) -> Era:
        def had(level: AppliedState, entries: Iterable[LogEntry]) -> set[Position]:
            return self.world.order_up_to(level.position) | {entry.position for entry in entries}

        disks = [node.disk.synced for node in self.world.nodes.values() if node.name not in self.struck]
        synced = set().union(*(had(disk.level, disk.entries.values()) for disk in disks))
        return Era(self.world.now, had(self.level, self.keeper._log._entries), synced)

    def _work(self) -> None:
        while self._steps and not self._is_writing:
            step, page = self._steps.pop(0)
            if step.write:
                hasty, step = step.hasty()
                self._finish(hasty)
                self._is_writing = True
                self.disk.commit(Change(step.write, (), step.level if page else None, page))
                self.world.after(self.world.chance.uniform(0.001, 0.02), self, lambda: self._written(step))  # noqa: B023
                return
            self._finish(step)

    def _written(self, step: Step) -> None:
        self.disk.sync()
        self._is_writing = False
        keeper = self.keeper
        self._finish(step)
        if keeper is self.keeper and step.write:
            self.do(keeper.synced(self.now_s, step.write))

    def _finish(self, step: Step) -> None:
        for id, message in step.messages:
            self.world.tell(self, id, message)
        if step.level:
            self.world.note(self.level, step.apply)
            outcomes = self.disk.commit(Change(None, step.apply, step.level))
            for entry in step.apply:
                proposed, done = self._proposed.pop(entry.seq, (None, None))
                if done and entry == proposed and outcomes[entry.position]:
                    self.world.acknowledged.append(entry)
                if done:
                    done(outcomes[entry.position] if entry == proposed else None, entry.position)
        if step.superseded_by:
            self._supersede(step.superseded_by)
        level = self.level
        is_whole = not level.patched and not self.keeper.is_halted
        ready = [done for seq, done in self._readers if is_whole and seq <= level.seq]
        self._readers = [row for row in self._readers if row[1] not in ready]
        for done in ready:
            done()

    # --- background work -----------------------------------------------------------------------------

    def _tick(self) -> None:
        self.do(self.keeper.tick(self.now_s))
        self.world.after(TICK_S, self, self._tick)

    def _look_around(self) -> None:
        """Update the view of the members. Then a leader reviews the voters, and other nodes catch up if necessary."""
        there = [node for node in self.world.nodes.values() if node.name not in self.struck]
        seats = {id.partition("/")[0]: id for id in self.keeper.voters}
        copies = {node.name: self.copies.get(node.name) or seats.get(node.name, f"{node.name}/") for node in there}
        copies[self.name] = self.id
        self.keeper.lost = frozenset(self.keeper.voters) - set(copies.values())
        self.keeper.others = frozenset(copies.values()) - {self.id}
        self.keeper.is_complete = all(node.down_since is None for node in there)
        if self.keeper.is_leader:
            known = [
                VoterCandidate(copies[node.name], node.name, self.world.now - (node.down_since or self.world.now))
                for node in there if not copies[node.name].endswith("/")
            ]
            self.do(self.keeper.seat(self.now_s, next_voters(self.keeper.voters, known, OUT_AFTER_S)))
            for other in self.world.leaders:
                self.world.send(other, self, partial(self._meet, other.keeper.level))
        elif self.keeper.has_to_learn:
            anybody = self.world.chance.choice(list(self.world.nodes))
            self._learn(self.world.chance.choice([anybody, self.keeper.leader.partition("/")[0] or anybody]))
        self.world.after(0.5, self, self._look_around)

    def _meet(self, other: AppliedState) -> None:
        self.do(self.keeper.meet(self.now_s, other))

    def _learn(self, name: str) -> None:
        """Request log entries or a snapshot chunk from a node."""
        source, level, id = self.world.nodes[name], self.keeper.level, self.id

        def answer() -> None:
            source.copies[self.name] = id
            source.do(source.keeper.hear_of(source.now_s, level.position))
            source.do(source.keeper.meet(source.now_s, level, is_leader=False))
            recent = None if level.patched else source.keeper.recent(level.seq)
            page = source.page(level.has) if recent is None else None
            leader_term, source_id = source.keeper.term if source.keeper.is_leader else 0, source.id
            self.world.send(source, self, lambda: self.take(source_id, leader_term, recent, page))

        if source is not self:
            self.world.send(self, source, answer)

    def page(self, after: int) -> tuple[SnapshotChunk, dict[str, Row]] | None:
        data = self.disk.data
        if data.level.patched:
            return None
        if after < 0 or self.world.chance.random() < 0.1:
            after = 0
        rows = sorted((row[1], key) for key, row in data.rows.items() if row[1] > after)
        up_to = rows[PAGE_ROWS - 1][0] if len(rows) > PAGE_ROWS else data.level.seq
        return SnapshotChunk(after, up_to, data.level), {key: data.rows[key] for seq, key in rows if seq <= up_to}

    def take(
        self,
        source: str,
        leader_term: int,
        recent: AppendEntries | None,
        page: tuple[SnapshotChunk, dict[str, Row]] | None,
    ):
        name = source.partition("/")[0]
        self.copies[name] = source
        if recent:
            self.do(self.keeper.learn(self.now_s, recent))
        elif page:
            step = self.keeper.take_page(self.now_s, page[0], leader_term)
            self.do(step, page if step.takes_page else None)
            if step.takes_page and self.keeper.level.patched:
                self._learn(name)

    # --- client requests -----------------------------------------------------------------------------

    def propose(self, body: bytes, done: Done) -> None:
        """Propose a command. `done` gets the outcome (None if it will never commit) and the log position."""
        try:
            step = self.keeper.propose(self.now_s, [body])
        except NotLeader:
            done(None, Position(0, 0))
            return
        entry = next(entry for entry in (step.write.entries if step.write else ()) if entry.body == body)
        self._proposed[entry.seq] = (entry, done)
        self.do(step)

    def read(self, seq: int, done: Callable[[], None]) -> None:
        """Call `done` once the table has reached index `seq`."""
        self._readers.append((seq, done))
        self._finish(Step())


class World:
    """The clock, the network, and the global record of applied entries."""

    def __init__(self, seed: int, size: int, keepers: int) -> None:
        self.chance = random.Random(seed)
        self.now = 0.0
        self.timing = TIMING
        self.loss = self.doubling = self.lateness = 0.0
        self.outside = Node.__new__(Node)
        """The owner of events that happen regardless of which nodes are running."""
        self.outside.life, self.outside.is_paused = 0, False
        self.cuts: set[tuple[str, str]] = set()
        """Pairs of sender and receiver whose messages are dropped."""
        self.order: dict[int, LogEntry] = {}
        self.before: dict[Position, Position] = {}
        """The predecessor of each applied entry."""
        self.may_split = False
        """Members may be forgotten, so entries that only they had may be replaced."""
        self.eras: dict[int, Era] = {}
        """The recovery epochs, by their first term."""
        self.may_fork = False
        """Voters may be rolled back, so one position may have several entries."""
        self.acknowledged: list[LogEntry] = []
        """The commands that a leader acknowledged as having changed a row."""
        self.parents: dict[int, int] = {}
        """The predecessor's hash for the hash of each applied entry."""
        self.ledgers = count(2)
        self._events: list[tuple[float, int, Node, int, Callable[[], None]]] = []
        self._serial = count()
        self.nodes: dict[str, Node] = {}
        self.names = "abcdefg"[:size]
        voters = tuple(f"{name}/1" for name in self.names[:keepers])
        for name in self.names:
            self.nodes[name] = Node(
                self, name, Data(level=AppliedState(voters=voters if f"{name}/1" in voters else ()))
            )

    @property
    def leaders(self) -> list[Node]:
        """The nodes that can serve a read index."""
        return [
            node for node in self.nodes.values()
            if node.down_since is None and node.keeper.reading(node.now_s) is not None
        ]

    def after(self, delay_s: float, node: Node, what: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._serial), node, node.life, what))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, node, life, what = heapq.heappop(self._events)
            if life != node.life:
                continue
            if node.is_paused:
                node.held.append(what)
            else:
                what()
        self.now = end

    def resume(self, node: Node) -> None:
        """Resume a paused node, running all its held events at once."""
        node.is_paused = False
        for what in node.held:
            self.after(0.0, node, what)
        node.held = []

    def send(self, sender: Node, receiver: Node, what: Callable[[], None]) -> None:
        """Schedule an event at the receiver. It may be lost or delayed."""
        if (sender.name, receiver.name) in self.cuts or receiver.down_since is not None:
            return
        if self.chance.random() >= self.loss:
            is_late = self.chance.random() < self.lateness
            self.after(self.chance.uniform(0, 2.0) if is_late else self.chance.uniform(0.0005, 0.005), receiver, what)

    def tell(self, sender: Node, id: str, message: Message) -> None:
        """Send a Raft message, which is delivered only if that Raft id still exists on arrival."""
        receiver, sender_id = self.nodes[id.partition("/")[0]], sender.id

        def arrive() -> None:
            if id in (receiver.id, f"{receiver.name}/"):
                receiver.do(receiver.keeper.receive(receiver.now_s, sender_id, message))

        for _ in range(2 if self.chance.random() < self.doubling else 1):
            self.send(sender, receiver, arrive)

    def note(self, level: AppliedState, entries: tuple[LogEntry, ...]) -> None:
        """Record applied entries, and assert that all nodes apply the same ones."""
        before, parent = level.position, level.hash
        for entry in entries:
            assert self.parents.setdefault(entry.hash, parent) == parent, "a table mixes two histories"
            if not self.may_fork:
                assert self.before.setdefault(entry.position, before) == before, "two orders have the same entry"
                assert self.may_split or self.order.setdefault(entry.seq, entry) == entry, "two applied other entries"
            before, parent = entry.position, entry.hash

    def order_up_to(self, position: Position) -> set[Position]:
        """Return the positions of that entry and of all its predecessors."""
        found = set()
        while position.seq:
            found.add(position)
            position = self.before[position]
        return found

    def strike(self, node: Node, is_struck: bool = True) -> None:
        """Announce that a node was forgotten, or that it is back. Each node learns this once, after a random delay."""
        for other in self.nodes.values():
            news = other.struck.add if is_struck else other.struck.discard
            self.after(self.chance.choice([0.0, 0.1, 1.0, 3.0]), self.outside, partial(news, node.name))
