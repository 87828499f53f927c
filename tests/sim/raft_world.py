"""Simulates a Raft group in one process, acting as the caller of `p2pfs.ledger.raft.state_machine`.

Time is virtual, and each node's clock has its own rate. Disks lose unsynced writes, and the network drops, duplicates
and delays messages.
"""

import heapq
import json
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from p2pfs.ledger.raft.bootstrap import refetch_state
from p2pfs.ledger.raft.effects import LogWrite, NotLeader, RaftStep
from p2pfs.ledger.raft.fork_detection import last_common
from p2pfs.ledger.raft.leader import RaftTiming
from p2pfs.ledger.raft.log import EPOCH_TERMS, AppliedState, LogEntry, PersistentState, SnapshotChunk
from p2pfs.ledger.raft.messages import AppendEntries, Message
from p2pfs.ledger.raft.state_machine import Position, Raft
from p2pfs.ledger.raft.voter_selection import VoterCandidate, next_voters

TICK_S = 0.1
TIMING = RaftTiming(heartbeat_s=0.15, election_timeout_s=0.6)
"""Short timeouts, so that a short history has many leaders."""
OUT_AFTER_S = 3.0
PAGE_ROWS = 2
TableRow = tuple[Any, int]
"""A value (None for a tombstone) and the index of its last change."""
OnDone = Callable[[bool | None, Position], None]


START = AppliedState()


@dataclass
class DiskState:
    """The contents of a disk."""

    term: int = 0
    vote: str = ""
    applied: AppliedState = START
    entries: dict[int, LogEntry] = field(default_factory=dict)
    rows: dict[str, TableRow] = field(default_factory=dict)
    ledger: int = 1

    def copy(self) -> DiskState:
        return replace(self, entries=dict(self.entries), rows=dict(self.rows))

    def saved(self) -> PersistentState:
        return PersistentState(
            self.term, self.vote, self.applied, tuple(self.entries[seq] for seq in sorted(self.entries))
        )


class DiskTxn(NamedTuple):
    """A disk transaction."""

    write: LogWrite | None = None
    apply: tuple[LogEntry, ...] = ()
    applied: AppliedState | None = None
    chunk: tuple[SnapshotChunk, dict[str, TableRow]] | None = None

    def run(self, data: DiskState) -> dict[Position, bool]:
        """Apply the transaction to `data`, and return the outcome of each command."""
        if self.write:
            data.term, data.vote = self.write.term, self.write.vote
            if self.write.truncate_after is not None:
                data.entries = {seq: entry for seq, entry in data.entries.items() if seq <= self.write.truncate_after}
            data.entries.update((entry.seq, entry) for entry in self.write.entries)
        if self.chunk:
            if self.chunk[0].after == 0:
                data.rows.clear()
            data.rows.update(self.chunk[1])
        outcomes = {entry.position: self._command(data.rows, entry) for entry in self.apply}
        if self.applied:
            data.applied = self.applied
            data.entries = {seq: entry for seq, entry in data.entries.items() if seq > data.applied.seq}
        return outcomes

    def _command(self, rows: dict[str, TableRow], entry: LogEntry) -> bool:
        if not entry.body:
            return True
        kind, key, expected, value = json.loads(entry.body)
        if kind == "swap" and rows.get(key, (None, 0))[0] != expected:
            return False
        rows[key] = (value, entry.seq)
        return True


class Epoch(NamedTuple):
    """A recovery epoch, begun by the survivors of a lost quorum."""

    begun: float
    entries: set[Position]
    """The entries that the epoch starts from."""
    synced: set[Position]
    """The entries that any member that was not forgotten had synced."""


class Disk:
    """A disk that keeps its synced transactions in a crash, plus an arbitrary prefix of the later ones."""

    def __init__(self, data: DiskState) -> None:
        self.data = data
        self.synced = data.copy()
        self._waiting: list[DiskTxn] = []

    def commit(self, change: DiskTxn) -> dict[Position, bool]:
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


class SimNode:
    """A member, with its disk, its process and its pending requests."""

    def __init__(self, world: RaftWorld, name: str, data: DiskState) -> None:
        self.world = world
        self.name = name
        self.disk = Disk(data)
        self.set_aside: list[DiskState] = []
        """Tables whose history was discarded."""
        self.incarnation = 0
        self.down_since: float | None = None
        self.is_paused = False
        self.is_lost = False
        """The operator believes that the machine is destroyed."""
        self.forgotten: set[str] = set()
        """The members that this node knows to have been forgotten."""
        self.raft_ids: dict[str, str] = {}
        """The Raft id that each member last reported to this node."""
        self.held: list[Callable[[], None]] = []
        self.speed = world.rng.uniform(0.975, 1.025)
        self.start()

    @property
    def now_s(self) -> float:
        return 1000 + self.world.now * self.speed

    @property
    def id(self) -> str:
        return f"{self.name}/{self.disk.data.ledger}"

    @property
    def applied(self) -> AppliedState:
        """The table's current applied state, without the pending steps."""
        return self.disk.data.applied

    def start(self) -> None:
        self.down_since = None
        self.raft = Raft(
            self.id, self.disk.data.saved(), self.world.timing, random.Random(self.world.rng.random()), self.now_s
        )
        if len(self.world.names) > 1:
            self.raft.delay_campaign(self.now_s)
        self.raft_ids.clear()
        self._steps: list[tuple[RaftStep, tuple[SnapshotChunk, dict[str, TableRow]] | None]] = []
        self._is_writing = False
        self._proposed: dict[int, tuple[LogEntry, OnDone]] = {}
        self._readers: list[tuple[int, Callable[[], None]]] = []
        self.world.after(0.0, self, self._tick)
        self.world.after(0.0, self, self._maintain)

    def crash(self) -> None:
        self.incarnation += 1
        self.down_since = self.world.now
        self.is_paused = False
        self.held.clear()
        self.disk.crash(self.world.rng.random())

    def lose_disk(self) -> None:
        self.disk = Disk(DiskState(ledger=next(self.world.ledgers)))

    def restore(self, copy: DiskState, is_noticed: bool) -> None:
        """Restore the disk while the node is down. A node notices copied files, but not a reverted machine snapshot."""
        self.disk = Disk(replace(copy.copy(), ledger=next(self.world.ledgers) if is_noticed else copy.ledger))

    def _supersede(self, term: int) -> None:
        self.set_aside.append(self.disk.data)
        applied = refetch_state(self.raft.voters, term).applied
        self.disk = Disk(DiskState(applied=applied, ledger=next(self.world.ledgers)))
        self.incarnation += 1
        self.start()

    def conflicts(self) -> set[tuple[str, TableRow]]:
        """Return the rows of the discarded tables that the node would keep as conflicts."""
        return {
            (key, row) for data in self.set_aside for key, row in data.rows.items()
            if row[1] > (last_common(data.applied, self.applied) or 0)
        }

    # --- steps ---------------------------------------------------------------------------------------

    def execute(self, step: RaftStep, snapshot_chunk: tuple[SnapshotChunk, dict[str, TableRow]] | None = None) -> None:
        for entry in step.write.entries if step.write else ():
            is_new_epoch = (
                entry.term >= EPOCH_TERMS and entry.term % EPOCH_TERMS == 0 and entry.term not in self.world.epochs
            )
            if is_new_epoch and not self.world.may_fork:
                self.world.epochs[entry.term] = self._epoch()
        if step.catch_up_from:
            self._learn(step.catch_up_from.partition("/")[0])
        if self._steps and not snapshot_chunk and not self._steps[-1][1] and self.world.rng.random() < 0.5:
            step = self._steps.pop()[0].merge(step)
        self._steps.append((step, snapshot_chunk))
        self._work()

    def _epoch(self) -> Epoch:
        def had(applied: AppliedState, entries: Iterable[LogEntry]) -> set[Position]:
            return self.world.order_up_to(applied.position) | {entry.position for entry in entries}

        disks = [node.disk.synced for node in self.world.nodes.values() if node.name not in self.forgotten]
        synced = set().union(*(had(disk.applied, disk.entries.values()) for disk in disks))
        return Epoch(self.world.now, had(self.applied, self.raft._log._entries), synced)

    def _work(self) -> None:
        while self._steps and not self._is_writing:
            step, snapshot_chunk = self._steps.pop(0)
            if step.write:
                appends, step = step.split_appends()
                self._finish(appends)
                self._is_writing = True
                self.disk.commit(DiskTxn(step.write, (), step.applied if snapshot_chunk else None, snapshot_chunk))
                self.world.after(self.world.rng.uniform(0.001, 0.02), self, lambda: self._written(step))  # noqa: B023
                return
            self._finish(step)

    def _written(self, step: RaftStep) -> None:
        self.disk.sync()
        self._is_writing = False
        raft = self.raft
        self._finish(step)
        if raft is self.raft and step.write:
            self.execute(raft.synced(self.now_s, step.write))

    def _finish(self, step: RaftStep) -> None:
        for id, message in step.messages:
            self.world.send_message(self, id, message)
        if step.applied:
            self.world.check_applied(self.applied, step.apply)
            outcomes = self.disk.commit(DiskTxn(None, step.apply, step.applied))
            for entry in step.apply:
                proposed, done = self._proposed.pop(entry.seq, (None, None))
                if done and entry == proposed and outcomes[entry.position]:
                    self.world.acknowledged.append(entry)
                if done:
                    done(outcomes[entry.position] if entry == proposed else None, entry.position)
        if step.superseded_by:
            self._supersede(step.superseded_by)
        applied = self.applied
        is_complete = not applied.snapshot_seq and not self.raft.is_halted
        ready = [done for seq, done in self._readers if is_complete and seq <= applied.seq]
        self._readers = [row for row in self._readers if row[1] not in ready]
        for done in ready:
            done()

    # --- background work -----------------------------------------------------------------------------

    def _tick(self) -> None:
        self.execute(self.raft.tick(self.now_s))
        self.world.after(TICK_S, self, self._tick)

    def _maintain(self) -> None:
        """Update the view of the members. Then a leader reviews the voters, and other nodes catch up if necessary."""
        members = [node for node in self.world.nodes.values() if node.name not in self.forgotten]
        voter_ids = {id.partition("/")[0]: id for id in self.raft.voters}
        raft_ids = {
            node.name: self.raft_ids.get(node.name) or voter_ids.get(node.name, f"{node.name}/") for node in members
        }
        raft_ids[self.name] = self.id
        self.raft.lost = frozenset(self.raft.voters) - set(raft_ids.values())
        self.raft.others = frozenset(raft_ids.values()) - {self.id}
        self.raft.all_reachable = all(node.down_since is None for node in members)
        if self.raft.is_leader:
            known = [
                VoterCandidate(
                    raft_ids[node.name], node.name, self.world.now - (node.down_since or self.world.now), OUT_AFTER_S
                )
                for node in members if not raft_ids[node.name].endswith("/")
            ]
            self.execute(self.raft.change_voters(self.now_s, next_voters(self.raft.voters, known)))
            for other in self.world.leaders:
                self.world.send(other, self, partial(self._compare_history, other.raft.applied))
        elif self.raft.needs_catch_up:
            anybody = self.world.rng.choice(list(self.world.nodes))
            self._learn(self.world.rng.choice([anybody, self.raft.leader.partition("/")[0] or anybody]))
        self.world.after(0.5, self, self._maintain)

    def _compare_history(self, other: AppliedState) -> None:
        self.execute(self.raft.compare_history(self.now_s, other))

    def _learn(self, name: str) -> None:
        """Request log entries or a snapshot chunk from a node."""
        source, applied, id = self.world.nodes[name], self.raft.applied, self.id

        def respond() -> None:
            source.raft_ids[self.name] = id
            source.execute(source.raft.observe_applied(source.now_s, applied.position))
            source.execute(source.raft.compare_history(source.now_s, applied, is_leader=False))
            append = None if applied.snapshot_seq else source.raft.committed_after(applied.seq)
            snapshot_chunk = source.snapshot_chunk(applied.resume_after) if append is None else None
            leader_term, source_id = source.raft.term if source.raft.is_leader else 0, source.id
            self.world.send(source, self, lambda: self.apply_update(source_id, leader_term, append, snapshot_chunk))

        if source is not self:
            self.world.send(self, source, respond)

    def snapshot_chunk(self, after: int) -> tuple[SnapshotChunk, dict[str, TableRow]] | None:
        data = self.disk.data
        if data.applied.snapshot_seq:
            return None
        if after < 0 or self.world.rng.random() < 0.1:
            after = 0
        rows = sorted((row[1], key) for key, row in data.rows.items() if row[1] > after)
        up_to = rows[PAGE_ROWS - 1][0] if len(rows) > PAGE_ROWS else data.applied.seq
        return SnapshotChunk(after, up_to, data.applied), {key: data.rows[key] for seq, key in rows if seq <= up_to}

    def apply_update(
        self,
        source: str,
        leader_term: int,
        append: AppendEntries | None,
        snapshot_chunk: tuple[SnapshotChunk, dict[str, TableRow]] | None,
    ):
        name = source.partition("/")[0]
        self.raft_ids[name] = source
        if append:
            self.execute(self.raft.learn(self.now_s, append))
        elif snapshot_chunk:
            step = self.raft.install_chunk(self.now_s, snapshot_chunk[0], leader_term)
            self.execute(step, snapshot_chunk if step.installs_chunk else None)
            if step.installs_chunk and self.raft.applied.snapshot_seq:
                self._learn(name)

    # --- client requests -----------------------------------------------------------------------------

    def propose(self, body: bytes, done: OnDone) -> None:
        """Propose a command. `done` gets the outcome (None if it will never commit) and the log position."""
        try:
            step = self.raft.propose(self.now_s, [body])
        except NotLeader:
            done(None, Position(0, 0))
            return
        entry = next(entry for entry in (step.write.entries if step.write else ()) if entry.body == body)
        self._proposed[entry.seq] = (entry, done)
        self.execute(step)

    def read(self, seq: int, done: Callable[[], None]) -> None:
        """Call `done` once the table has reached index `seq`."""
        self._readers.append((seq, done))
        self._finish(RaftStep())


class RaftWorld:
    """The clock, the network, and the global record of applied entries."""

    def __init__(self, seed: int, size: int, voter_count: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.timing = TIMING
        self.loss = self.duplication = self.lateness = 0.0
        self.outside = SimNode.__new__(SimNode)
        """The owner of events that happen regardless of which nodes are running."""
        self.outside.incarnation, self.outside.is_paused = 0, False
        self.cuts: set[tuple[str, str]] = set()
        """Pairs of sender and receiver whose messages are dropped."""
        self.order: dict[int, LogEntry] = {}
        self.before: dict[Position, Position] = {}
        """The predecessor of each applied entry."""
        self.may_split = False
        """Members may be forgotten, so entries that only they had may be replaced."""
        self.epochs: dict[int, Epoch] = {}
        """The recovery epochs, by their first term."""
        self.may_fork = False
        """Voters may be rolled back, so one position may have several entries."""
        self.acknowledged: list[LogEntry] = []
        """The commands that a leader acknowledged as having changed a row."""
        self.parents: dict[int, int] = {}
        """The predecessor's hash for the hash of each applied entry."""
        self.ledgers = count(2)
        self._events: list[tuple[float, int, SimNode, int, Callable[[], None]]] = []
        self._serial = count()
        self.nodes: dict[str, SimNode] = {}
        self.names = "abcdefg"[:size]
        voters = tuple(f"{name}/1" for name in self.names[:voter_count])
        for name in self.names:
            self.nodes[name] = SimNode(
                self, name, DiskState(applied=AppliedState(voters=voters if f"{name}/1" in voters else ()))
            )

    @property
    def leaders(self) -> list[SimNode]:
        """The nodes that can serve a read index."""
        return [
            node for node in self.nodes.values()
            if node.down_since is None and node.raft.read_index(node.now_s) is not None
        ]

    def after(self, delay_s: float, node: SimNode, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._serial), node, node.incarnation, event))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, node, incarnation, event = heapq.heappop(self._events)
            if incarnation != node.incarnation:
                continue
            if node.is_paused:
                node.held.append(event)
            else:
                event()
        self.now = end

    def resume(self, node: SimNode) -> None:
        """Resume a paused node, running all its held events at once."""
        node.is_paused = False
        for event in node.held:
            self.after(0.0, node, event)
        node.held = []

    def send(self, sender: SimNode, receiver: SimNode, event: Callable[[], None]) -> None:
        """Schedule an event at the receiver. It may be lost or delayed."""
        if (sender.name, receiver.name) in self.cuts or receiver.down_since is not None:
            return
        if self.rng.random() >= self.loss:
            is_late = self.rng.random() < self.lateness
            self.after(self.rng.uniform(0, 2.0) if is_late else self.rng.uniform(0.0005, 0.005), receiver, event)

    def send_message(self, sender: SimNode, id: str, message: Message) -> None:
        """Send a Raft message, which is delivered only if that Raft id still exists on arrival."""
        receiver, sender_id = self.nodes[id.partition("/")[0]], sender.id

        def arrive() -> None:
            if id in (receiver.id, f"{receiver.name}/"):
                receiver.execute(receiver.raft.receive(receiver.now_s, sender_id, message))

        for _ in range(2 if self.rng.random() < self.duplication else 1):
            self.send(sender, receiver, arrive)

    def check_applied(self, applied: AppliedState, entries: tuple[LogEntry, ...]) -> None:
        """Record applied entries, and assert that all nodes apply the same ones."""
        before, parent = applied.position, applied.hash
        for entry in entries:
            assert self.parents.setdefault(entry.hash, parent) == parent, "a table mixes two histories"
            if not self.may_fork:
                assert self.before.setdefault(entry.position, before) == before, "two orders have the same entry"
                assert self.may_split or self.order.setdefault(entry.seq, entry) == entry, "two applied other entries"
            before, parent = entry.position, entry.hash

    def order_up_to(self, position: Position) -> set[Position]:
        """Return the positions of that entry and of all its predecessors."""
        positions = set()
        while position.seq:
            positions.add(position)
            position = self.before[position]
        return positions

    def forget(self, node: SimNode, is_forgotten: bool = True) -> None:
        """Announce that a node was forgotten, or that it is back. Each node learns this once, after a random delay."""
        for other in self.nodes.values():
            update = other.forgotten.add if is_forgotten else other.forgotten.discard
            self.after(self.rng.choice([0.0, 0.1, 1.0, 3.0]), self.outside, partial(update, node.name))
