"""Runs Raft for the local ledger replica: executes, in order, the steps that `ledger/raft/state_machine.py` returns.

Steps that arrive during a disk write are merged into one, so that they share a sync. A ledger that is damaged, or
belongs to a discarded history, is replaced while the node runs.
"""

import bisect
import collections
import contextlib
import functools
import json
import logging
import math
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import cast

from p2pfs import errors, green
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.datadir import disk_error
from p2pfs.ledger import ledger_gaps
from p2pfs.ledger.raft.bootstrap import refetch_state
from p2pfs.ledger.raft.effects import LogWrite, RaftStep
from p2pfs.ledger.raft.leader import RaftTiming
from p2pfs.ledger.raft.log import AppliedState, LogEntry, PersistentState
from p2pfs.ledger.raft.messages import Message
from p2pfs.ledger.raft.state_machine import TICK_S, Raft
from p2pfs.ledger.raft_transport import SEND_S, RaftTransport, member_of
from p2pfs.ledger.rows import INCIDENT, Row, RowKey
from p2pfs.ledger.storage import ledger_recovery
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command
from p2pfs.ledger.storage.reader import LedgerReader, WriteResult
from p2pfs.ledger.storage.transaction_hooks import Rules, Summary
from p2pfs.ledger.verbs import RAFTMESSAGE, Envelope, LedgerUpdate, Payload
from p2pfs.net.handler_session import Session, handles

log = logging.getLogger(__name__)


RETRY_S = 1.0
READERS = 2
MAX_DIGESTS = 4096
"""The number of recent changes for which the table's digest is kept, for comparison with other nodes."""
MAX_CACHED_ROWS = 1024
NEWEST_ROWS = 32
"""How many of the last rows are searched for the time of the last change. Some kinds have none."""
FULL_DISK_MS = 10**6
"""The write latency that a node with a full disk reports, so that another node becomes the leader."""
HAND_OVER_S = 1.0
"""How long a stop waits for another voter to take over."""


class RaftNode:
    """The local ledger for greenlets."""

    def __init__(
        self, path: Path, cluster: Cluster, tail: TailWriter, rules: Rules,
        on_apply: Callable[[Sequence[LogEntry], AppliedState], None], on_change: Callable[[WriteResult], None],
        timing: RaftTiming | None = None,
    ) -> None:
        """Open the ledger at `path`. Raises Refused, NoSpace.

        After log entries were applied, `on_apply` gets them and the new state, and then `on_change` any changed rows.
        Both are called on the hub, and must not block.
        """
        self.path = path
        self.cluster = cluster
        self.tail = tail
        self.rules = rules
        self._on_apply, self._on_change = on_apply, on_change
        self.changes = green.Signal()
        """Notified after entries were applied, and when the table is replaced or is due to be verified."""
        self.reopened = green.Signal()
        """Notified when `raft` is a new instance."""
        self.group = green.Group("ledger")
        self.generation = 0
        """The table's generation. After it changes, the same sequence numbers may denote different changes."""
        self.catch_up_from = ""
        """The voter to fetch a snapshot from, if this node is too far behind to catch up from the log."""
        self.detours: list[str] = []
        """The members that take this node's requests in place of `raft.leader`. Set by `LeaderLocator`."""
        self.writes_since = math.inf
        """When the running write to the disk began, by `since_boot_s`."""
        self.write_error = ""
        """The error of the failing disk write that blocks all further steps, if any."""
        self.is_disk_full = False
        """Set by `LedgerChecks`."""
        self.is_verification_due = False
        """Read by `LedgerChecks`."""
        self._timing = timing or RaftTiming()
        self._thread = green.NativePool("ledger", 1)
        self._read_pool = green.NativePool("ledger-reads", READERS)
        self._reads = 0
        self._is_stopping = False
        self._cached_rows: dict[RowKey, Row | None] = {}
        self._polled: dict[object, tuple[object, object]] = {}
        self._cached_generation = 0
        self._flushes_ms = collections.deque([1] * 3, maxlen=3)
        self._pending: RaftStep | None = None
        self._chunks: collections.deque[tuple[LedgerUpdate, green.Event]] = collections.deque()
        self._damage = ""
        self._supersede: Callable[[], None] | None = None
        self._wake = green.Event()
        self._advanced = green.Event()
        self._adopt(*self._open())

    def _open(self) -> tuple[RaftStorage, list[LedgerReader], PersistentState, int]:
        ledger = ledger_recovery.open_ledger(self.path, self.cluster.id, self._damage, self.rules.summaries)
        self._damage = ""
        return ledger, [LedgerReader(self.path) for _ in range(READERS)], ledger.saved(), ledger.digest

    def _adopt(self, ledger: RaftStorage, readers: list[LedgerReader], saved: PersistentState, digest: int) -> None:
        self.ledger, self._readers = ledger, readers
        self.id = f"{self.cluster.id}/{ledger.id}"
        self.applied = saved.applied
        """The table's current applied state. `raft.applied` is the state after all pending steps."""
        self.settled_since = since_boot_s()
        """Since when this process has seen the same voters and term, by `since_boot_s`."""
        self.generation += 1
        self._pending = None  # drop the pending step of the previous Raft instance
        self._digests = [(saved.applied.seq, digest)]
        self._last_change_ms = 0
        raft = self.raft = Raft(
            self.id, saved, self._timing, random.Random(), since_boot_s(), self._incident_command, self._gap_command
        )
        self._is_same_history = False

        def deliver(sender: str, message: Message) -> None:
            self.enqueue(raft.receive(since_boot_s(), sender, message))

        self._transport = RaftTransport(self.id, self.cluster, self.group, deliver)
        self.reopened.notify()
        self._wake_waiters()

    def _incident_command(self, voters: set[str]) -> bytes:
        """Return the command that closes the buckets because these voters may have lost acknowledged changes."""
        return encode_command(
            Row(RowKey(INCIDENT, "", id), 0, json.dumps({"node": self.cluster.name_of(id)}))
            for id in sorted(map(member_of, voters))
        )

    def _gap_command(self, voters: set[str]) -> bytes:
        """Return the command that records that these forgotten voters may have had later changes."""
        names = {id: self.cluster.name_of(id) for id in map(member_of, voters)}
        return encode_command(ledger_gaps.gap_rows(names, self._last_change_ms, self.raft.term))

    def note_last_change(self) -> int:
        """Look up the time of the last change, or 0, and keep it for an election, which cannot wait for a read."""
        with contextlib.suppress(errors.Unready):
            self._last_change_ms = ledger_gaps.last_change_ms(self.read(lambda it: it.newest(NEWEST_ROWS)))
        return self._last_change_ms

    def start(self) -> None:
        """Start executing steps and ticking the Raft timers."""
        self._delay_campaign()
        self.group.supervise("steps", self._work)
        self.group.loop("tick", self._tick, wakes_on=[self.changes, self.cluster.changes])

    def _delay_campaign(self) -> None:
        if len(self.cluster.members()) > 1:
            self.raft.delay_campaign(since_boot_s())

    def prepare_stop(self) -> None:
        """Hand over leadership, and end the long polls. Call it before the node stops listening.

        Otherwise its heartbeats would keep it the leader throughout the drain, while nobody can send it a request.
        """
        self.enqueue(self.raft.prepare_stop(since_boot_s()))
        end = time.monotonic() + HAND_OVER_S
        while self.raft.is_handing_over(since_boot_s()) and time.monotonic() < end:
            green.sleep(0.01)
        self._is_stopping = True  # only now, so that the responses name the new leader
        self._wake_waiters()

    def stop(self) -> None:
        """Give up leadership, and close the file."""
        self.enqueue(self.raft.step_down(since_boot_s()))
        end = time.monotonic() + SEND_S
        while (self._pending or not self._transport.is_idle) and time.monotonic() < end:
            green.sleep(0.01)
        self.group.close()
        if self.applied.voters and self.is_complete and not self.cluster.has_disk_fault:
            with contextlib.suppress(errors.P2pfsError):
                self.run(ledger_recovery.ensure_journal, self.ledger)
        self._thread.close()
        self._read_pool.close()
        self._close()

    def _close(self) -> None:
        for reader in self._readers:
            reader.close()
        self.ledger.close()

    def bootstrap(self, saved: PersistentState) -> None:
        """Bootstrap a ledger with this node as its only voter."""
        self.run(self.ledger.initialize, saved)
        self._adopt(self.ledger, self._readers, saved, 0)

    def run[**P, T](self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a job in the ledger's writer thread. Raises Unready while the ledger is being replaced."""
        return self.guarded(lambda: self._thread.run(job, *args, **kwargs))

    def format_upgraded(self) -> None:
        """Call after `upgrade_format`. If this fails, the node does not vote after a restart until it has caught up."""
        try:
            self.run(lambda: self.ledger.renew_fingerprint())
        except errors.P2pfsError as error:
            log.warning("the ledger cannot record the data directory's new format: %s", error)

    def read[T](self, query: Callable[[LedgerReader], T]) -> T:
        """Query the local table without waiting for writes. Raises Unready unless the table is complete."""
        generation = self.generation
        self.check_complete(generation)
        result = self.read_any(query)
        self.check_complete(generation)
        return result

    def cached_rows(self, row_keys: Collection[RowKey]) -> dict[RowKey, Row | None]:
        """Look up rows that are read often and rarely change, usually without a job. Raises like `read`."""
        cache, applied = self._cached_rows, self.applied
        self.check_complete(self.generation)
        if self._cached_generation != self.generation or len(cache) > MAX_CACHED_ROWS:
            self._cached_generation = self.generation
            cache.clear()
        if all(row_key in cache for row_key in row_keys):
            return {row_key: cache[row_key] for row_key in row_keys}
        rows = dict.fromkeys(row_keys) | self.read(lambda reader: reader.rows_at(row_keys))
        if self.applied is applied:  # otherwise a change to them may have been applied after the query
            cache.update(rows)
        return rows

    def read_if_changed[T](self, query: Callable[[LedgerReader], T]) -> T:
        """Like `read`, for a query that is polled. The result is shared until the next change, so leave it as it is."""
        state = self.generation, self.applied
        self.check_complete(self.generation)
        if (known := self._polled.get(query)) is None or known[0] != state:
            known = self._polled[query] = state, self.read(query)
        return cast(T, known[1])

    def summary[T](self, summary: Summary[T]) -> Mapping[str, T]:
        """Return `Ledger.summary` of the local table, usually without a job. Raises like `read`."""
        if not self.raft.voters:
            return {}
        self.check_complete(self.generation)
        ledger = self.ledger
        return ledger.summaries[summary] if ledger.is_current(summary) else self.run(ledger.summary, summary)

    def watched[T](self, summary: Summary[T]) -> Mapping[str, T]:
        """Return one of `rules.summaries`, also of an incomplete table. Does not block."""
        return self.ledger.summaries[summary]

    def check_complete(self, generation: int) -> None:
        """Raise Unready unless the table is complete and still in the generation `generation`."""
        if not self.is_complete or generation != self.generation:
            raise errors.Unready(
                f"{self.name} has no complete replica of the ledger now; try again, or ask another node"
            )

    def read_any[T](self, query: Callable[[LedgerReader], T]) -> T:
        """Like `read`, but also works on an incomplete table. Raises Unready while the ledger is being replaced."""
        def run_query() -> T:
            reader = self._readers.pop()
            try:
                return query(reader)
            finally:
                self._readers.append(reader)

        self._reads += 1
        try:
            return self.guarded(lambda: self._read_pool.run(run_query))
        except errors.NoSpace as error:  # a read needs no space, so the disk is failing; another node may respond
            raise errors.Unready(str(error)) from error
        finally:
            self._reads -= 1

    def guarded[T](self, use: Callable[[], T]) -> T:
        """Call `use` on the ledger's file. If it finds damage, start a rebuild and raise Unready."""
        raft = self.raft
        try:
            if not raft.is_halted:
                return use()
        except OSError as error:  # on XFS, even `stat` fails after a disk error
            raise disk_error(f"cannot use {self.path}", error) from error
        except errors.Corrupt as damage:
            if not raft.is_halted:
                self.reopen(str(damage))
        raise errors.Unready(f"{self.name} is rebuilding its replica of the ledger; try again, or ask another node")

    @property
    def name(self) -> str:
        """This node's member name."""
        return self.cluster.name_of(self.cluster.id)

    @property
    def routes(self) -> list[str]:
        """The members to which requests for the leader may be sent."""
        return self.detours or ([member_of(self.raft.leader)] if self.raft.leader else [])

    @property
    def can_relay(self) -> bool:
        """Whether this node passes other members' requests on to its leader.

        There is no loop: if that leader relays them too, it follows one of a later term.
        """
        return not self.detours and self.raft.hears_leader(since_boot_s())

    # --- steps ---------------------------------------------------------------------------------------

    @property
    def is_alone(self) -> bool:
        """Whether there is no other member, and no election to hold. Then no timer of Raft has any effect."""
        raft = self.raft
        return self.cluster.size == 1 and (not raft.voters or (raft.is_leader and raft.voters == (self.id,)))

    def _tick(self) -> green.Pause:
        self.raft.flush_ms = FULL_DISK_MS if self.is_disk_full else min(self._flushes_ms)
        self.enqueue(self.raft.tick(since_boot_s()))
        return green.Idle(TICK_S) if self.is_alone else TICK_S

    def enqueue(self, step: RaftStep) -> None:
        """Queue a step after the pending ones. Call it immediately with each step that Raft returns."""
        if step != RaftStep():
            self._pending = step if self._pending is None else self._pending.merge(step)
            self._wake.set()
            if self.cluster.size == 1 and not self.is_alone:  # a former member's message may have deposed it
                self.changes.notify()

    def _work(self) -> None:
        while True:
            try:
                if self._pending is not None:
                    step, self._pending = self._pending, None
                    self._execute(step)
                elif self.raft.is_halted:
                    self._replace()
                elif self._chunks:
                    self._install_chunk(*self._chunks.popleft())
                else:
                    self._wake.wait()
                    self._wake.clear()
            except errors.Corrupt as damage:
                self.reopen(str(damage))
                green.sleep(TICK_S)
            except Exception:
                self.reopen(self._damage)  # memory is now ahead of the disk: recover as after a crash
                raise

    def _execute(self, step: RaftStep) -> None:
        self.catch_up_from = step.catch_up_from or self.catch_up_from
        if (write := step.write) is not None:
            appends, step = step.split_appends()
            self._send(appends)
            self._write(write)
        self._send(step)
        if step.applied is not None:  # apply at once: batching would save little CPU time and no latency
            self._after_apply(step.applied, self._retry_write(self.ledger.apply, step.apply, step.applied), step.apply)
        if step.superseded_by:
            log.warning(
                "this node's ledger has diverged from the leader's: fetching it again, and keeping the changes that "
                "differ"
            )
            saved = refetch_state(self.raft.voters, step.superseded_by)
            self._supersede = functools.partial(ledger_recovery.supersede, self.path, saved, self._is_same_history)

    def _write(self, write: LogWrite) -> None:
        bootstrap = time.monotonic()
        self._retry_write(self.ledger.write, write)
        self._flushes_ms.append(math.ceil(1000 * (time.monotonic() - bootstrap)))
        self.enqueue(self.raft.synced(since_boot_s(), write))

    def _send(self, step: RaftStep) -> None:
        for receiver, message in step.messages:
            self._transport.send(receiver, message)

    def _install_chunk(self, update: LedgerUpdate, done: green.Event) -> None:
        assert update.chunk is not None
        try:
            step = self.raft.install_chunk(since_boot_s(), update.chunk, update.leader_term)
            if step.installs_chunk:
                assert step.write is not None and step.applied is not None, "the state machine returns both"
                is_first = not update.chunk.after
                changed = self._retry_write(self.ledger.install_chunk, update.rows, step.write, step.applied, is_first)
                self.generation += is_first
                digest = self._thread.run(lambda: self.ledger.digest)
                self._digests = [(step.applied.seq, digest)]
                if not step.applied.snapshot_seq and update.digest not in (None, digest):
                    self.refetch()
                self._after_apply(step.applied, changed._replace(digests=()), ())
                step = step._replace(write=None, applied=None)
            self._execute(step)
        finally:
            done.set()

    def _retry_write[**P, T](self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Retry a write until it succeeds. A failing disk blocks all later steps, and another node takes over."""
        self.writes_since = since_boot_s()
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
            self.writes_since, self.write_error = math.inf, ""

    def _after_apply(self, applied: AppliedState, changed: WriteResult, entries: Sequence[LogEntry]) -> None:
        if applied.voters != self.applied.voters:
            names = (self.cluster.name_of(member_of(id)) for id in applied.voters)
            log.info("the ledger's voters changed", extra={"keepers": ", ".join(sorted(names))})
        if (applied.voters, applied.term) != (self.applied.voters, self.applied.term):
            self.settled_since = since_boot_s()
        self.applied = applied
        for row in changed.rows:
            self._cached_rows.pop(row.row_key, None)
        self._digests += changed.digests
        if len(self._digests) > 2 * MAX_DIGESTS:
            del self._digests[:-MAX_DIGESTS]
        if applied.voters == (self.id,):  # it commits without any other node
            self.tail.add_change(applied.seq, changed.lines)
        self._on_apply(entries, applied)
        if changed.rows:
            self._on_change(changed)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        advanced, self._advanced = self._advanced, green.Event()
        advanced.set()
        self.changes.notify()

    # --- replacing the ledger --------------------------------------------------------------------------

    def reopen(self, damage: str) -> None:
        """Close and reopen the file, rebuilding it first if `damage` is not empty. Does not block."""
        self.raft.halt()
        self._damage, self._pending = damage, None
        self._wake.set()

    def refetch(self) -> None:
        """Refetch the ledger, because its rows differ from other nodes' after the same entries. Does not block."""
        self._is_same_history = True
        self.enqueue(self.raft.discard_history(self.raft.applied.term))

    def make_partial(self) -> None:
        """Stop waiting for chunks that no node may have. The table can then win an election if none is complete."""
        self.run(self.ledger.mark_partial)
        self.reopen("")

    def _replace(self) -> None:
        while self._reads:
            green.sleep(0.01)
        self._thread.run(self._close)
        supersede, self._supersede = self._supersede, None
        if supersede is not None:
            self._retry_write(supersede)
        self._adopt(*self._retry_write(self._open))
        self._delay_campaign()

    # --- the table -------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether the table holds the complete ledger as of some change."""
        return not (
            self.applied.snapshot_seq or self.raft.applied.snapshot_seq or self.ledger.is_partial or self.raft.is_halted
        )

    @property
    def complete_up_to(self) -> int:
        """The sequence number up to which the table has all rows, or 0 if it is incomplete."""
        return self.applied.seq if self.is_complete else 0

    def digest_at(self, seq: int) -> int | None:
        """Return the table's digest after change `seq`, or None if that change is not applied yet or is too old."""
        index = bisect.bisect(self._digests, (seq, math.inf))
        return self._digests[index - 1][1] if index and self.has_applied(seq) else None

    def has_applied(self, seq: int) -> bool:
        """Return whether the table is complete and has applied all changes up to `seq`."""
        return self.applied.seq >= seq and self.is_complete

    def wait_for(self, seq: int, timeout_s: float) -> bool:
        """Wait until `has_applied(seq)` holds. Returns False on timeout."""
        return self._wait_until(lambda: self.has_applied(seq), timeout_s)

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        end = time.monotonic() + timeout_s
        while not condition():
            left_s = end - time.monotonic()
            if left_s <= 0 or not self._advanced.wait(left_s):
                return False
        return True

    # --- other nodes -----------------------------------------------------------------------------------

    @handles(RAFTMESSAGE)
    def _receive(self, session: Session, envelope: Envelope) -> Payload:
        sender, receiver, (message,) = envelope
        if member_of(sender) != session.member_id:
            raise errors.IdentityRefused(f"the message is from {sender[:64]}, the certificate says {session.member_id}")
        if message is None:
            raise errors.ProtocolError("invalid Raft message: it is empty")
        return Payload(self._transport.receive(sender, receiver, message))

    def update_after(
        self, after: int, wait_s: float, is_full_fetch: bool = False, needs_chunk: bool = False
    ) -> LedgerUpdate:
        """Return the log entries after `after`, or else a snapshot chunk. Waits up to `wait_s` if nothing is new."""
        if self.applied.seq == after:
            self._wait_until(lambda: self._is_stopping or self.has_applied(after + 1), wait_s)
        raft = self.raft
        if not raft.is_leader:  # a leader elected with a partial table needs followers to commit its first entry
            self.check_complete(self.generation)
        append = None if needs_chunk or is_full_fetch else raft.committed_after(after)
        chunk, rows = (None, []) if append else self.read_any(
            lambda reader: reader.snapshot_chunk(after, is_full_fetch)
        )
        if after < 0:  # the last snapshot from this node may have been missing rows
            self.is_verification_due = True
            self.changes.notify()
        if chunk is not None and chunk.source.snapshot_seq:
            raise errors.Unready(f"{self.name} has begun to fetch the ledger itself")
        digest = self.digest_at(chunk.source.seq) if chunk else None
        return LedgerUpdate(append, chunk, rows, raft.leader, self.id, raft.term if raft.is_leader else 0, digest)

    def learn(self, update: LedgerUpdate) -> None:
        """Apply the result of another node's `update_after`."""
        if update.append is not None:
            self.enqueue(self.raft.learn(since_boot_s(), update.append))
        if update.chunk is not None:
            done = green.Event()
            self._chunks.append((update, done))
            self._wake.set()
            done.wait()
