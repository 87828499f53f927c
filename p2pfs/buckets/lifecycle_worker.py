"""Applies S3 lifecycle rules: expires objects and old versions, and aborts incomplete multipart uploads.

Only the leader does this, so that it happens once, and only with a confirmed time. It reads a whole bucket once a day
and when its settings change, and otherwise only the keys that were written.
"""

import collections
import contextlib
import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import methodcaller

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.events import events
from p2pfs.buckets.events.event_outbox import BACKLOGS, Backlog
from p2pfs.buckets.lifecycle import (
    DAY_MS,
    Rule,
    active_rules,
    due_ms,
    expiration_ms,
    is_noncurrent_due,
    removes_markers,
    removes_noncurrent,
    removes_surplus,
)
from p2pfs.buckets.rows import (
    BUCKET,
    OBJECT,
    PART,
    UPLOAD,
    VERSION,
    VERSION_KINDS,
    BucketInfo,
    Object,
    bucket_of,
    object_of,
    upload_id,
)
from p2pfs.buckets.transactions import KeyState, delete
from p2pfs.ledger.bulk import commit_merged, row_pages, scan_rows
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey, Txn, prefix_end
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

SCAN_INTERVAL_S = 600.0
"""Interval between passes. A pass also runs after midnight UTC, and when this node becomes the leader."""
TICK_S = 2.0
CLOCK_S = 10.0
"""How soon a new day is noticed."""
PURGE_PAUSE_S = 0.1
WEBHOOK_WAIT_S = 30.0
PAUSE_FACTOR = 2
"""After each batch, other writers have the ledger to themselves for this multiple of its duration."""
PROGRESS_KEY = "expired"
"""A `meta` key of this node's ledger: the day and the last change that its passes have covered."""
TOMBSTONE_DAYS = 7
"""Days for which row deletions are remembered. A node that was down for longer refetches all rows."""


class _BucketChanged(Exception):
    """Its settings are no longer those that the pass has read. The next pass reads the whole bucket."""


class LifecycleWorker(Worker):
    """Periodically applies the lifecycle rules of each bucket."""

    def __init__(
        self, raft_node: RaftNode, proposer: Proposer, grace_s: Callable[[], float],
        confirmed_ms: Callable[[], int | None], max_backlog: Callable[[], int], collected_ms: Callable[[], int],
    ) -> None:
        """Records of removed content stay for `grace_s`, and until they are older than `Passes.collected_ms`."""
        super().__init__("lifecycle", green.Group("ledger"))
        self._raft_node = raft_node
        self._proposer = proposer
        self._grace_s = grace_s
        self._max_backlog = max_backlog
        self._collected_ms = collected_ms
        self._confirmed_ms = confirmed_ms
        self._scanned_at = -math.inf
        self._scanned_as: tuple[bool, int | None] = (False, None)
        """Whether this node was the leader at the last pass, and the confirmed day."""
        self._purged: object = None
        self._undelivered: dict[str, int] = {}
        self._add_loop("expire", self._tick, TICK_S, [raft_node.changes])

    def _tick(self) -> green.Pause:
        raft_node, now_ms = self._raft_node, self._confirmed_ms()
        is_leader = raft_node.raft.is_leader
        state = (is_leader, None if now_ms is None else now_ms // DAY_MS)
        if state == self._scanned_as and time.monotonic() < self._scanned_at + SCAN_INTERVAL_S:
            return TICK_S if now_ms is None else green.Idle(TICK_S, CLOCK_S)
        self._scanned_as, self._scanned_at = state, time.monotonic()
        try:
            if is_leader:
                self._continue(state[1])
            if raft_node.raft.voters and now_ms is not None:
                self._purge(now_ms)
        except (errors.Unreachable, errors.NoSpace) as error:
            log.info("lifecycle expiry continues in the next pass: %s", error)
        return TICK_S

    def _purge(self, now_ms: int) -> None:
        """Purge old records of removals. That reads them all, so it waits for a new day or a sweep."""
        raft_node, collected_ms = self._raft_node, self._collected_ms()
        if (state := (now_ms // DAY_MS, collected_ms)) != self._purged:
            kept_ms = max(int(self._grace_s() * 1000), now_ms - collected_ms)
            while raft_node.run(raft_node.ledger.purge, now_ms, kept_ms, TOMBSTONE_DAYS):
                green.sleep(PURGE_PAUSE_S)
            self._purged = state

    def _continue(self, day: int | None) -> None:
        raft_node, ledger = self._raft_node, self._raft_node.ledger
        seq, saved = raft_node.complete_up_to, raft_node.read(methodcaller("get_meta", PROGRESS_KEY)) or ""
        today = f"{ledger.history} {day} "
        self.expire(int(saved.removeprefix(today)) if saved.startswith(today) else 0)
        if self._confirmed_ms() is not None and saved != f"{today}{seq}" and ledger is raft_node.ledger:
            raft_node.run(ledger.save_hint, PROGRESS_KEY, f"{today}{seq}")

    def expire(self, after: int = 0) -> int:
        """Remove what has expired in all buckets, and the uploads of deleted buckets. Returns how many items that was.

        An earlier pass of this day has covered the changes up to `after`. Raises Unready if that day ends.
        """
        self._proposer.refresh()
        count = orphaned_uploads.remove_all_orphans(self._raft_node, self._proposer)
        if (now_ms := self._confirmed_ms()) is None:
            return count
        followed: dict[str, Expiry] = {}
        for bucket in map(bucket_of, scan_rows(self._raft_node, PAGE, RowKey(BUCKET))):
            expiry = Expiry(self._raft_node, bucket, now_ms)
            if bucket.seq > after:
                count += self._commit(expiry.of_all(), now_ms)
            elif expiry.rules:
                followed[bucket.name] = expiry
        if followed:
            count += sum(self._commit(steps, now_ms) for steps in self._follow(followed, after))
        if count:
            log.info("removed expired items from buckets", extra={"rows": count})
        return count

    def _follow(self, buckets: Mapping[str, Expiry], after: int) -> Iterator[Iterable[Step]]:
        last = self._raft_node.complete_up_to
        while after < last and (page := self._raft_node.read(methodcaller("next_changes", after, PAGE))):
            after, rows = page[-1].seq, [it for it in page if it.row_key.kind in VERSION_KINDS]
            for name in sorted(buckets.keys() & {it.row_key.bucket for it in rows}):
                yield buckets[name].of_changes([it for it in rows if it.row_key.bucket == name])

    def _commit(self, steps: Iterable[Step], now_ms: int) -> int:
        count = 0
        with contextlib.suppress(_BucketChanged):
            for step in steps:
                count += commit_merged(lambda it: self._commit_batch(it, now_ms), step)
        return count

    def _commit_batch(self, change: Txn, now_ms: int) -> bool:
        self._await_webhooks()
        if (self._confirmed_ms() or 0) // DAY_MS != now_ms // DAY_MS:  # its delete markers would be a day too old
            raise errors.Unready("the day has changed, or the time is no longer confirmed")
        begin = time.monotonic()
        outcome = self._proposer.commit(change._replace(origin=events.EXPIRY))
        if isinstance(outcome, RowKey) and outcome.kind == BUCKET:
            raise _BucketChanged
        green.sleep(pause_after(time.monotonic() - begin, PAUSE_FACTOR, most_s=1.0))
        return isinstance(outcome, int)

    def _await_webhooks(self) -> None:
        """Leave half of each backlog to the events of clients, as long as its webhook takes any."""
        for target in self._raft_node.watched(BACKLOGS):
            while (pending := self._pending_events(target)) > self._max_backlog() // 2:
                if pending >= self._undelivered.get(target, math.inf):
                    break
                self._undelivered[target] = pending
                green.sleep(WEBHOOK_WAIT_S)
            else:
                self._undelivered.pop(target, None)

    def _pending_events(self, target: str) -> int:
        return self._raft_node.watched(BACKLOGS).get(target, Backlog()).pending


# --- expiry -------------------------------------------------------------------------------------------
# Finds what lifecycle rules remove from one bucket, as transactions that fail if a row has changed meanwhile.

PAGE = 500
FOLLOWED_VERSIONS = 20
"""After a write to a key, this many of its versions beyond the kept ones are judged by their age."""
ABORT_DAYS = 7
"""Days after which a multipart upload is aborted, unless a rule of its bucket says otherwise."""
MAX_WITNESSES = 101
"""Limit on the kept versions that a removal checks. Amazon S3 keeps up to 100."""

Step = Iterator[Txn]
"""Transactions that do not depend on each other. They are read lazily, once those of earlier steps are committed."""
Histories = Iterator[tuple[Row | None, Iterator[Row]]]
"""Each key's current version or None, and its older versions and markers, newest first."""
KeyRange = tuple[str, str | None]


class Expiry:
    """The rules of a bucket at one time."""

    def __init__(self, raft_node: RaftNode, bucket: BucketInfo, now_ms: int) -> None:
        self._raft_node = raft_node
        self._bucket = bucket
        self._now_ms = now_ms
        self.rules = active_rules(bucket.lifecycle)

    def of_all(self) -> Iterator[Step]:
        """Yield the steps for the whole bucket. A rule for `tmp/` reads no other rows."""
        for rule in self.rules:
            keys = rule["prefix"], prefix_end(rule["prefix"])
            if "expire_days" in rule or 0 < rule.get("expire_at", 0) <= self._now_ms:
                yield self._objects([rule], self._rows(OBJECT, keys))
            if removes_noncurrent(rule):
                yield self._noncurrent(rule, self._histories(keys))
            if removes_markers(rule):
                yield self._markers(rule, self._histories(keys))
        yield self._uploads()
        yield self._parts()

    def of_changes(self, changes: Sequence[Row]) -> Iterator[Step]:
        """Yield the steps for what these rows and tombstones have made due. Age makes things due only at midnight."""
        yield self._objects(self.rules, [it for it in changes if it.row_key.kind == OBJECT and it.value])
        for rule in self.rules if self._bucket.versioning else ():
            keys = sorted({it.row_key.key for it in changes if it.row_key.key.startswith(rule["prefix"])})
            if removes_noncurrent(rule):
                limit = min(rule.get("old_kept", 0), MAX_WITNESSES) + FOLLOWED_VERSIONS
                yield self._noncurrent(rule, self._newest(keys, limit, goes_on=removes_surplus(rule)))
            if removes_markers(rule):
                yield self._markers(rule, self._newest(keys, 2, goes_on=False))

    def _objects(self, rules: Sequence[Rule], rows: Iterable[Row]) -> Step:
        """Expire the objects older than a rule's days, or all matching objects once its date has passed."""
        for row in rows:
            obj = _dated(row)
            if any((at_ms := expiration_ms(rule, obj)) is not None and at_ms <= self._now_ms for rule in rules):
                older = functools.partial(self._older, obj.key)
                yield delete(KeyState.of(self._bucket, obj.key, obj, older, row.value), self._now_ms).txn

    def _older(self, key: str, before: int) -> Iterator[Object]:
        after = RowKey(VERSION, self._bucket.name, key, -before)
        return map(object_of, scan_rows(self._raft_node, PAGE, after, key + "\0"))

    def _noncurrent(self, rule: Rule, histories: Histories) -> Step:
        """Remove versions that have been noncurrent for too long, except the newest `old_kept` and locked ones."""
        for newest, older in histories:
            versions = itertools.chain([newest] if newest else [], older)
            kept = collections.deque(itertools.islice(versions, rule.get("old_kept", 0) + 1), MAX_WITNESSES)
            for successor, row in itertools.pairwise(itertools.chain([kept[-1]], versions)):
                if is_noncurrent_due(rule, _dated(row), _dated(successor), self._now_ms):
                    yield self._removal(row, _witnesses(list(kept)))

    def _markers(self, rule: Rule, histories: Histories) -> Step:
        """Remove delete markers that no longer hide any version, at once or when they are as old as the rule's days."""
        for newest, older in histories:
            first, *others = itertools.islice(older, 2)
            is_lone = newest is None and not others and not _dated(first).cid
            if is_lone and (rule["expire_marks"] or due_ms(_dated(first).at, rule["expire_days"]) <= self._now_ms):
                yield self._removal(first)

    def _newest(self, keys: list[str], limit: int, goes_on: bool) -> Histories:
        """Read the first `limit` versions of each key in one job. If it `goes_on`, the others follow lazily."""
        def read(reader: LedgerReader) -> list[tuple[Row | None, list[Row]]]:
            with reader.read_transaction():
                pages = {key: reader.after(RowKey(VERSION, name, key, MIN_VERSION), limit, key + "\0") for key in keys}
                return [(reader.row(RowKey(OBJECT, name, key)), page) for key, page in pages.items() if page]

        name = self._bucket.name
        for current, page in self._raft_node.read(read):
            last = page[-1].row_key
            rest = scan_rows(self._raft_node, PAGE, last, last.key + "\0") if goes_on and len(page) == limit else ()
            yield current, itertools.chain(page, rest)

    def _histories(self, keys: KeyRange) -> Histories:
        name, current = self._bucket.name, dict[RowKey, Row]()

        def rows() -> Iterator[Row]:
            nonlocal current
            for page in row_pages(self._raft_node, RowKey(VERSION, name, keys[0], MIN_VERSION), PAGE, keys[1]):
                wanted = {RowKey(OBJECT, name, it.row_key.key) for it in page}
                current = self._raft_node.read(methodcaller("rows_at", wanted))
                yield from page

        for key, older in itertools.groupby(rows(), lambda row: row.row_key.key):
            yield current.get(RowKey(OBJECT, name, key)), older

    def _uploads(self) -> Step:
        for row in self._rows(UPLOAD):
            days = min((
                rule["abort_days"] for rule in self.rules
                if rule.get("abort_days") and row.row_key.key.startswith(rule["prefix"])
            ), default=ABORT_DAYS)
            if due_ms(_dated(row).at, days) <= self._now_ms:
                yield self._removal(row)

    def _parts(self) -> Step:
        """Remove the parts that belong to no upload."""
        active = {upload_id(row.row_key.version) for row in self._rows(UPLOAD)}
        cutoff_ms = self._now_ms - DAY_MS  # spares the parts of uploads that began after that scan
        for row in self._rows(PART):
            if row.row_key.key not in active and _dated(row).at < cutoff_ms:
                yield self._removal(row)

    def _removal(self, row: Row, witnesses: Sequence[Row] = ()) -> Txn:
        seen = *((it.row_key, it.seq) for it in (row, *witnesses)), (self._bucket.row_key, self._bucket.seq)
        return Txn(((row.row_key, None),), seen)

    def _rows(self, kind: str, keys: KeyRange = ("", None)) -> Iterator[Row]:
        return scan_rows(self._raft_node, PAGE, RowKey(kind, self._bucket.name, keys[0], MIN_VERSION), keys[1])


def _witnesses(kept: list[Row]) -> list[Row]:
    """Return the rows that must not change for an older version to stay surplus: a client may delete newer ones.

    A busy key's current version is left out if possible. Deleting it moves the next one, unless that is a marker.
    """
    return kept[1:] if kept[0].row_key.kind == OBJECT and (len(kept) == 1 or _dated(kept[1]).cid) else kept


def _dated(row: Row) -> Object:
    """Decode a row. Raises Corrupt if it has no time, which would make it older than every rule."""
    if not (obj := object_of(row)).at:
        raise errors.Corrupt(f"the row of {row.row_key.bucket}/{row.row_key.key[:200]} has no time")
    return obj
