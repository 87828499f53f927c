"""Keeps undelivered events in the ledger. The leader adds them to the Raft entry of the change that causes them.

A webhook's events are rows of the kind `event`, with its name as their bucket and a slot of a ring as their version.
Slots are reused so that the tombstones of delivered events are bounded. Its row of the kind `outbox` has the next slot.
"""

import contextlib
import functools
import json
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.events import event_messages, event_rules
from p2pfs.buckets.events.event_messages import QueuedEvent
from p2pfs.buckets.events.event_rules import Rule
from p2pfs.buckets.events.events import EVENT, OUTBOX, events_of
from p2pfs.buckets.rows import BUCKET, OBJECT, VERSION
from p2pfs.ledger.raft.messages import MAX_BODY_BYTES
from p2pfs.ledger.rows import ABSENT, Row, RowKey, Txn, value_of, weight
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.transaction_hooks import Batch, Summary, Trigger

SLOTS = 2**20
FULL_DISK_BACKLOG = 1000
"""The limit on a webhook's undelivered events while the leader is short of space."""
_COUNTER_BYTES = 512
"""An upper bound on the weight of an `outbox` row."""
_SEQUENCER_BYTES = 40


class Backlog(NamedTuple):
    """The state of one webhook's queue. All but `pending` is the value of its `outbox` row."""

    pending: int = 0
    slot: int = 0
    """The slot of the next event. The oldest event is in the first occupied slot from here on."""
    sequencer: int = 0
    """The newest event's S3 sequencer: the time in nanoseconds, but always increasing."""
    dropped: int = 0
    """The number of events that were ever dropped because the backlog was full."""
    dropped_lately: int = 0
    """The number of events that were dropped since the backlog was last empty."""


def read_backlog(reader: LedgerReader, target: str) -> Backlog:
    """Return the state of a webhook's queue."""
    row = reader.row(RowKey(OUTBOX, target))
    fields = {name: field for name, field in value_of(row).items() if name in Backlog._fields} if row else {}
    return Backlog(reader.usage(EVENT, target).rows, **fields)


BACKLOGS = Summary((EVENT, OUTBOX), read_backlog)
"""The queue of each webhook that ever had an event."""


def oldest(reader: LedgerReader, target: str, limit: int, after: Row | None = None) -> list[Row]:
    """Return a webhook's oldest undelivered events in order, or those that follow the event `after`."""
    with reader.read_transaction():
        head = read_backlog(reader, target).slot
        # Unless an event up to `after` still waits, its slot may have been reused.
        if after and any(_sequencer(it) <= _sequencer(after) for it in _following(reader, target, head, 1)):
            return _following(reader, target, head, limit, after.row_key.version)
        return _following(reader, target, head, limit)


def _sequencer(row: Row) -> int:
    return QueuedEvent.parse(row.value or "").sequencer


def _following(reader: LedgerReader, target: str, head: int, limit: int, after: int | None = None) -> list[Row]:
    rows: list[Row] = []
    if after is None or after >= head:
        rows, after = reader.after(RowKey(EVENT, target, "", head - 1 if after is None else after), limit), -1
    wrapped = reader.after(RowKey(EVENT, target, "", after), limit - len(rows))
    return rows + [row for row in wrapped if row.row_key.version < head]


def _free_slots(reader: LedgerReader, target: str, backlog: Backlog) -> int:
    """Count the slots before the oldest event. One that keeps being refused stays there while later ones go."""
    first = _following(reader, target, backlog.slot, 1) if backlog.pending else []
    return (first[0].row_key.version - backlog.slot) % SLOTS if first else SLOTS


def is_fragmented(reader: LedgerReader, target: str) -> bool:
    """Return whether most empty slots lie between waiting events, where new ones cannot go."""
    with reader.read_transaction():
        backlog = read_backlog(reader, target)
        return 2 * _free_slots(reader, target, backlog) < SLOTS - backlog.pending


def move_before(reader: LedgerReader, target: str, slots: Sequence[int], end: int) -> tuple[Txn, int]:
    """Return a transaction that moves the last events of `slots` to just before the slot `end`, and their number."""
    moves: list[tuple[Row, RowKey]] = []
    room_bytes = MAX_BODY_BYTES // 2
    for slot in reversed(slots):
        if (row := reader.row(RowKey(EVENT, target, "", slot))) is None:
            raise errors.Unready("another leader has delivered the event")
        if (room_bytes := room_bytes - weight(row.row_key, row.value) - weight(row.row_key, None)) < 0:
            break
        moves.append((row, row.row_key._replace(version=(end - len(moves) - 1) % SLOTS)))
    rows = dict.fromkeys(row.row_key for row, _ in moves) | {to: row.value for row, to in moves}
    seen = dict.fromkeys(rows, ABSENT) | {row.row_key: row.seq for row, _ in moves}
    return Txn(tuple(rows.items()), tuple(seen.items())), len(moves)


@functools.lru_cache(256)
def bucket_rules(value: str | None) -> Sequence[Rule]:
    """Return the rules in the value of a bucket's row. Invalid ones emit nothing, and must not stop writes."""
    with contextlib.suppress(errors.Malformed):
        return event_rules.effective_rules(json.loads(value or "{}"))
    return ()


class Outbox(Trigger):
    """Queues the events of changes. Those for a webhook with a full backlog are only counted."""

    def __init__(self, batch: Batch, max_backlog: int) -> None:
        super().__init__(batch)
        self._max_backlog = min(max_backlog, FULL_DISK_BACKLOG) if batch.is_short_of_space else max_backlog
        self._now_ns = time.time_ns()
        self._backlogs: dict[str, Backlog] = {}
        self._free_slots: dict[str, int] = {}
        self._events: list[tuple[str, QueuedEvent]] = []
        """Those of the last change, with the names of their webhooks."""
        self._rows: list[tuple[RowKey, str]] = []

    def prepare(self, change: Txn) -> int:
        """See `Trigger`."""
        current = self._batch.current
        names = {row_key.bucket for row_key, _ in change.rows if row_key.kind in (OBJECT, VERSION)}
        rules = {name: it for name in names if (it := bucket_rules(current(RowKey(BUCKET, "", name))))}
        if not rules:
            self._events = []
            return 0
        self._events = [
            (rule.target, event_messages.queued(event, rule, name, change.origin, self._now_ns // 1_000_000))
            for event in events_of(change, rules, current)
            for rule, name in event_rules.matching(rules[event.bucket], event.name, event.key)
        ]
        new_targets = {target for target, _ in self._events} - self._backlogs.keys()
        event_bytes = sum(weight(RowKey(EVENT, target), it.value()) + _SEQUENCER_BYTES for target, it in self._events)
        return event_bytes + _COUNTER_BYTES * len(new_targets)

    def accept(self) -> None:
        """See `Trigger`."""
        for target, event in self._events:
            pending, slot, sequencer, dropped, lately = self._backlogs.get(target) or self._load(target)
            if pending < self._max_backlog and self._free_slots[target]:
                sequencer = max(sequencer + 1, self._now_ns)
                self._rows.append((RowKey(EVENT, target, "", slot), event._replace(sequencer=sequencer).value()))
                self._free_slots[target] -= 1
                backlog = Backlog(pending + 1, (slot + 1) % SLOTS, sequencer, dropped, lately if pending else 0)
            else:
                backlog = Backlog(pending, slot, sequencer, dropped + 1, lately + 1)
            self._backlogs[target] = backlog

    def _load(self, target: str) -> Backlog:
        backlog = read_backlog(self._batch.reader, target)
        self._free_slots[target] = _free_slots(self._batch.reader, target, backlog)
        return backlog

    def rows(self) -> Iterable[tuple[RowKey, str]]:
        """See `Trigger`."""
        counters = [
            (RowKey(OUTBOX, target), json.dumps(dict(zip(Backlog._fields[1:], backlog[1:], strict=True))))
            for target, backlog in self._backlogs.items()
        ]
        return self._rows + counters
