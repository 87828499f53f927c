"""Runs Raft for the local ledger replica: executes, in order, the steps that `core/raft/state_machine.py` returns.

Steps that arrive during a disk write are merged into one, so that they share a sync. A ledger that is damaged, or
belongs to a discarded history, is replaced while the node runs.
"""

from __future__ import annotations

import bisect
import collections
import functools
import json
import logging
import math
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, ParamSpec, TypeVar

from p2pfs import errors, green
from p2pfs.core.meta.ledger import INCIDENT, Row, RowKey
from p2pfs.core.raft.bootstrap import restarted
from p2pfs.core.raft.messages import AppendEntries, Message
from p2pfs.core.raft.state_machine import (
    TICK_S,
    AppliedState,
    LogEntry,
    Raft,
    RaftTiming,
    Saved,
    SnapshotChunk,
    Step,
    Write,
)
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.meta.raft_transport import SEND_S, Transport, member_of
from p2pfs.store.meta import ledger_recovery
from p2pfs.store.meta.ledger_reader import Changed, LedgerReader
from p2pfs.store.meta.raft_log import RaftStorage, command

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

RETRY_S = 1.0
READERS = 2
DIGESTS = 4096
"""The number of recent changes for which the table's digest is kept, for comparison with other nodes."""
FULL_DISK_MS = 10**6
"""The write latency that a node with a full disk reports, so that another node becomes the leader."""


def now_s() -> float:
    """Return a monotonic time that keeps advancing while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class RaftEvent(NamedTuple):
    """Catch-up data from another node: log entries, or a snapshot chunk (`page`) with its rows."""

    recent: AppendEntries | None = None
    page: SnapshotChunk | None = None
    rows: Sequence[Row] = ()
    leader: str = ""
    """The leader according to the sender."""
    sender: str = ""
    """The sender's voter id. Older versions omit it."""
    leader_term: int = 0
    """The sender's term, if it is the leader."""
    digest: int | None = None
    """The digest of the sender's table at the time of the chunk."""


class RaftNode:
    """The local ledger for greenlets. `on_change` is called on the hub with changed rows, and must not block."""

    def __init__(self, path: Path, cluster: Cluster, timing: RaftTiming | None = None) -> None:
        """Open the ledger at `path`. Raises Refused, NoSpace."""
        self.path = path
        self.cluster = cluster
        self.on_change: Callable[[Changed], None] = lambda changed: None
        self.on_apply: Callable[[Sequence[LogEntry], AppliedState], None] = lambda entries, level: None
        """Called on the hub after log entries were applied, with the entries and the new applied state."""
        self.group = green.Group("ledger")
        self.beginnings = 0
        """The table's generation. After it changes, the same sequence numbers may denote different changes."""
        self.lags = ""
        """The voter to fetch a snapshot from, if this node is too far behind to catch up from the log."""
        self.write_error = ""
        """The error of the failing disk write that blocks all further steps, if any."""
        self.is_disk_full = False
        """Set by `LedgerChecks`."""
        self.is_verification_due = False
        """Read by `LedgerChecks`."""
        self._timing = timing or RaftTiming()
        self._thread = green.NativePool("ledger", 1)
        self._reading = green.NativePool("ledger-reads", READERS)
        self._reads = 0
        self._flushes_ms = collections.deque([1] * 3, maxlen=3)
        self._next: Step | None = None
        self._pages: collections.deque[tuple[RaftEvent, green.Event]] = collections.deque()
        self._damage = ""
        self._supersede: Callable[[], None] | None = None
        self._wake = green.Event()
        self._moved = green.Event()
        self._adopt(*self._open())

    def _open(self) -> tuple[RaftStorage, list[LedgerReader], Saved, int]:
        ledger = ledger_recovery.open_ledger(self.path, self.cluster.id, self._damage)
        self._damage = ""
        return ledger, [LedgerReader(self.path) for _ in range(READERS)], ledger.saved(), ledger.digest

    def _adopt(self, ledger: RaftStorage, readers: list[LedgerReader], saved: Saved, digest: int) -> None:
        self.ledger, self._readers = ledger, readers
        self.id = f"{self.cluster.id}/{ledger.id}"
        self.level = saved.level
        """The table's current applied state. `keeper.level` is the state after all pending steps."""
        self.beginnings += 1
        self._next = None  # drop the pending step of the previous Raft instance
        self._digests = [(saved.level.seq, digest)]
        keeper = self.keeper = Raft(self.id, saved, self._timing, random.Random(), now_s(), self._incident)
        self._is_same_history = False

        def deliver(sender: str, message: Message) -> None:
            self.note(keeper.receive(now_s(), sender, message))

        self._transport = Transport(self.id, self.cluster, self.group, deliver)

    def _incident(self, voters: set[str]) -> bytes:
        """Return the command that closes the buckets because these voters may have lost acknowledged changes."""
        return command(
            Row(RowKey(INCIDENT, "", id), 0, json.dumps({"node": self.cluster.name_of(id)}))
            for id in sorted(map(member_of, voters))
        )

    def start(self) -> None:
        """Start executing steps and ticking the Raft timers."""
        self._hold_back()
        self.group.supervise("steps", self._work)
        self.group.loop("tick", self._tick)

    def _hold_back(self) -> None:
        if len(self.cluster.members()) > 1:
            self.keeper.hold_back(now_s())

    def stop(self) -> None:
        """Give up leadership, and close the file."""
        self.note(self.keeper.resign(now_s()))
        end = time.monotonic() + SEND_S
        while (self._next or not self._transport.is_idle) and time.monotonic() < end:
            green.sleep(0.01)
        self.group.close()
        self._thread.close()
        self._reading.close()
        self._close()

    def _close(self) -> None:
        for reader in self._readers:
            reader.close()
        self.ledger.close()

    def begin(self, saved: Saved) -> None:
        """Bootstrap a ledger with this node as its only voter."""
        self.run(self.ledger.begin, saved)
        self._adopt(self.ledger, self._readers, saved, 0)

    def run(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a job in the ledger's writer thread. Raises Unready while the ledger is being replaced."""
        return self.guarded(lambda: self._thread.run(job, *args, **kwargs))

    def read(self, query: Callable[[LedgerReader], T]) -> T:
        """Query the local table without waiting for writes. Raises Unready unless the table is complete."""
        beginnings = self.beginnings
        self.check_whole(beginnings)
        answer = self.read_any(query)
        self.check_whole(beginnings)
        return answer

    def check_whole(self, beginnings: int) -> None:
        """Raise Unready unless the table is complete and still in the generation `beginnings`."""
        if not self.is_whole or beginnings != self.beginnings:
            raise errors.Unready(
                f"{self.name} has no complete replica of the ledger now; try again, or ask another node"
            )

    def read_any(self, query: Callable[[LedgerReader], T]) -> T:
        """Like `read`, but also works on an incomplete table. Raises Unready while the ledger is being replaced."""
        def ask() -> T:
            reader = self._readers.pop()
            try:
                return query(reader)
            finally:
                self._readers.append(reader)

        self._reads += 1
        try:
            return self.guarded(lambda: self._reading.run(ask))
        except errors.NoSpace as error:  # a read needs no space, so the disk is failing; another node may respond
            raise errors.Unready(str(error)) from error
        finally:
            self._reads -= 1

    def guarded(self, use: Callable[[], T]) -> T:
        """Call `use` on the ledger's file. If it finds damage, start a rebuild and raise Unready."""
        keeper = self.keeper
        try:
            if not keeper.is_halted:
                return use()
        except errors.Corrupt as damage:
            if not keeper.is_halted:
                self.reopen(str(damage))
        raise errors.Unready(f"{self.name} is rebuilding its replica of the ledger; try again, or ask another node")

    @property
    def name(self) -> str:
        """This node's member name."""
        return self.cluster.name_of(self.cluster.id)

    # --- steps ---------------------------------------------------------------------------------------

    def _tick(self) -> float:
        self.keeper.flush_ms = FULL_DISK_MS if self.is_disk_full else min(self._flushes_ms)
        self.note(self.keeper.tick(now_s()))
        return TICK_S

    def note(self, step: Step) -> None:
        """Queue a step after the pending ones. Call it immediately with each step that Raft returns."""
        if step != Step():
            self._next = step if self._next is None else self._next.then(step)
            self._wake.set()

    def _work(self) -> None:
        while True:
            try:
                if self._next is not None:
                    step, self._next = self._next, None
                    self._do(step)
                elif self.keeper.is_halted:
                    self._replace()
                elif self._pages:
                    self._take_page(*self._pages.popleft())
                else:
                    self._wake.wait()
                    self._wake.clear()
            except errors.Corrupt as damage:
                self.reopen(str(damage))
                green.sleep(TICK_S)
            except Exception:
                self.reopen(self._damage)  # memory is now ahead of the disk: recover as after a crash
                raise

    def _do(self, step: Step) -> None:
        self.lags = step.lags or self.lags
        if (write := step.write) is not None:
            hasty, step = step.hasty()
            self._send(hasty)
            self._write(write)
        self._send(step)
        if step.level is not None:  # apply at once: batching would save little CPU time and no latency
            self._became(step.level, self._insist(self.ledger.apply, step.apply, step.level), step.apply)
        if step.superseded_by:
            log.warning(
                "this node's ledger has diverged from the leader's: fetching it again, and keeping the changes that "
                "differ"
            )
            saved = restarted(self.keeper.voters, step.superseded_by)
            self._supersede = functools.partial(ledger_recovery.supersede, self.path, saved, self._is_same_history)

    def _write(self, write: Write) -> None:
        begin = time.monotonic()
        self._insist(self.ledger.write, write)
        self._flushes_ms.append(math.ceil(1000 * (time.monotonic() - begin)))
        self.note(self.keeper.synced(now_s(), write))

    def _send(self, step: Step) -> None:
        for receiver, message in step.messages:
            self._transport.send(receiver, message)

    def _take_page(self, news: RaftEvent, done: green.Event) -> None:
        assert news.page is not None
        try:
            step = self.keeper.take_page(now_s(), news.page, news.leader_term)
            if step.takes_page:
                assert step.write is not None and step.level is not None, "the core promises both"
                is_first = not news.page.after
                changed = self._insist(self.ledger.take_page, news.rows, step.write, step.level, is_first)
                self.beginnings += is_first
                digest = self._thread.run(lambda: self.ledger.digest)
                self._digests = [(step.level.seq, digest)]
                if not step.level.patched and news.digest not in (None, digest):
                    self.refetch()
                self._became(step.level, changed._replace(digests=()), ())
                step = step._replace(write=None, level=None)
            self._do(step)
        finally:
            done.set()

    def _insist(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Retry a write until it succeeds. A failing disk blocks all later steps, and another node takes over."""
        try:
            while True:
                try:
                    return self._thread.run(job, *args, **kwargs)
                except errors.NoSpace as error:
                    if str(error) != self.write_error:
                        log.error("the ledger cannot be written: %s; retrying every %g s", error, RETRY_S)
                    self.write_error = str(error)
                    green.sleep(RETRY_S)
        finally:
            self.write_error = ""

    def _became(self, level: AppliedState, changed: Changed, entries: Sequence[LogEntry]) -> None:
        if level.voters != self.level.voters:
            names = (self.cluster.name_of(member_of(id)) for id in level.voters)
            log.info("the ledger's voters changed", extra={"keepers": ", ".join(sorted(names))})
        self.level = level
        self._digests += changed.digests
        if len(self._digests) > 2 * DIGESTS:
            del self._digests[:-DIGESTS]
        self.on_apply(entries, level)
        if changed.rows:
            self.on_change(changed)
        self._tell_waiters()

    def _tell_waiters(self) -> None:
        moved, self._moved = self._moved, green.Event()
        moved.set()

    # --- replacing the ledger --------------------------------------------------------------------------

    def reopen(self, damage: str) -> None:
        """Close and reopen the file, rebuilding it first if `damage` is not empty. Does not block."""
        self.keeper.halt()
        self._damage, self._next = damage, None
        self._wake.set()

    def refetch(self) -> None:
        """Refetch the ledger, because its rows differ from other nodes' after the same entries. Does not block."""
        self._is_same_history = True
        self.note(self.keeper.give_up(self.keeper.level.term))

    def make_partial(self) -> None:
        """Stop waiting for chunks that no node may have. The table can then win an election if none is complete."""
        self.run(self.ledger.make_partial)
        self.reopen("")

    def _replace(self) -> None:
        while self._reads:
            green.sleep(0.01)
        self._thread.run(self._close)
        supersede, self._supersede = self._supersede, None
        if supersede is not None:
            self._insist(supersede)
        self._adopt(*self._insist(self._open))
        self._hold_back()
        self._tell_waiters()

    # --- the table -------------------------------------------------------------------------------------

    @property
    def is_whole(self) -> bool:
        """Whether the table holds the complete ledger as of some change."""
        return not (self.level.patched or self.keeper.level.patched or self.ledger.is_partial or self.keeper.is_halted)

    @property
    def whole_up_to(self) -> int:
        """The sequence number up to which the table has all rows, or 0 if it is incomplete."""
        return self.level.seq if self.is_whole else 0

    def digest_at(self, seq: int) -> int | None:
        """Return the table's digest after change `seq`, or None if that change is not applied yet or is too old."""
        index = bisect.bisect(self._digests, (seq, math.inf))
        return self._digests[index - 1][1] if index and self.is_at(seq) else None

    def is_at(self, seq: int) -> bool:
        """Return whether the table is complete and has applied all changes up to `seq`."""
        return self.level.seq >= seq and self.is_whole

    def wait_for(self, seq: int, seconds: float) -> bool:
        """Wait until `is_at(seq)` holds. Returns False on timeout."""
        end = time.monotonic() + seconds
        while not self.is_at(seq):
            left_s = end - time.monotonic()
            if left_s <= 0 or not self._moved.wait(left_s):
                return False
        return True

    # --- other nodes -----------------------------------------------------------------------------------

    def hear(self, sender: str, receiver: str, body: bytes) -> bytes:
        """Handle a KEEP request, which carries a Raft message, and return the response."""
        return self._transport.receive(sender, receiver, body)

    def news(self, after: int, wait_s: float, is_from_nothing: bool = False, needs_page: bool = False) -> RaftEvent:
        """Return the log entries after `after`, or else a snapshot chunk. Waits up to `wait_s` if nothing is new."""
        if self.level.seq == after:
            self.wait_for(after + 1, wait_s)
        keeper = self.keeper
        if not keeper.is_leader:  # a leader elected with a partial table needs followers to commit its first entry
            self.check_whole(self.beginnings)
        recent = None if needs_page or is_from_nothing else keeper.recent(after)
        page, rows = (None, []) if recent else self.read_any(lambda reader: reader.news(after, is_from_nothing))
        self.is_verification_due |= after < 0  # the last snapshot from this node may have been missing rows
        if page is not None and page.of.patched:
            raise errors.Unready(f"{self.name} has begun to fetch the ledger itself")
        digest = self.digest_at(page.of.seq) if page else None
        return RaftEvent(recent, page, rows, keeper.leader, self.id, keeper.term if keeper.is_leader else 0, digest)

    def learn(self, news: RaftEvent) -> None:
        """Apply the result of another node's `news`."""
        if news.recent is not None:
            self.note(self.keeper.learn(now_s(), news.recent))
        if news.page is not None:
            done = green.Event()
            self._pages.append((news, done))
            self._wake.set()
            done.wait()
