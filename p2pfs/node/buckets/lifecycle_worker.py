"""Applies S3 lifecycle rules: expires objects and old versions, and aborts incomplete multipart uploads.

Only the leader does this, so that it happens once, and only with a confirmed time. A row that changed after it was read
is kept.
"""

from __future__ import annotations

import collections
import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from operator import methodcaller

from p2pfs import errors, green
from p2pfs.core.buckets import events
from p2pfs.core.buckets.lifecycle import (
    DAY_MS,
    Rule,
    active_rules,
    due_ms,
    expiration_ms,
    is_noncurrent_due,
    removes_markers,
    removes_noncurrent,
)
from p2pfs.core.buckets.rows import (
    BUCKET,
    OBJECT,
    PART,
    UPLOAD,
    VERSION,
    BucketInfo,
    Object,
    bucket_of,
    object_of,
    upload_id,
)
from p2pfs.core.buckets.transactions import KeyState, delete
from p2pfs.core.meta.ledger import MIN_VERSION, Row, RowKey, Txn, prefix_end
from p2pfs.node.buckets import orphaned_uploads
from p2pfs.node.meta.ledger_bulk import scan_rows
from p2pfs.node.meta.proposer import Proposer
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.node.worker import Worker

log = logging.getLogger(__name__)

SCAN_INTERVAL_S = 600.0
"""Interval between passes. A pass also runs after midnight UTC, and when this node becomes the leader."""
TICK_S = 2.0
PAGE = 500
ABORT_DAYS = 7
"""Days after which a multipart upload is aborted, unless a rule of its bucket says otherwise."""
MAX_WITNESSES = 101
"""Limit on the kept versions that a removal checks. Amazon S3 keeps up to 100."""
TOMBSTONE_DAYS = 7
"""Days for which row deletions are remembered. A node that was down for longer refetches all rows."""


class LifecycleWorker(Worker):
    """Periodically applies the lifecycle rules of each bucket."""

    def __init__(
        self, raft_node: RaftNode, proposer: Proposer, grace_s: Callable[[], float],
        confirmed_ms: Callable[[], int | None], collected_ms: Callable[[], int],
    ) -> None:
        """Records of removed content stay for `grace_s`, and until they are older than `Passes.collected_ms`."""
        super().__init__("lifecycle", green.Group("ledger"))
        self._raft_node = raft_node
        self._proposer = proposer
        self._grace_s = grace_s
        self._collected_ms = collected_ms
        self._confirmed_ms = confirmed_ms
        self._scanned_at = -math.inf
        self._scanned_as: tuple[bool, int | None] = (False, None)
        """Whether this node was the leader at the last pass, and the confirmed day."""
        self._add_loop("expire", self._tick, delay_s=TICK_S)

    def _tick(self) -> float:
        raft_node, now_ms = self._raft_node, self._confirmed_ms()
        is_leader = raft_node.raft.is_leader
        state = (is_leader, None if now_ms is None else now_ms // DAY_MS)
        if state == self._scanned_as and time.monotonic() < self._scanned_at + SCAN_INTERVAL_S:
            return TICK_S
        self._scanned_as, self._scanned_at = state, time.monotonic()
        try:
            if is_leader:
                self.expire()
            if raft_node.raft.voters and now_ms is not None:
                kept_ms = max(int(self._grace_s() * 1000), now_ms - self._collected_ms())
                raft_node.run(raft_node.ledger.purge, now_ms, kept_ms, TOMBSTONE_DAYS)
        except (errors.Unreachable, errors.NoSpace) as error:
            log.info("lifecycle expiry continues in the next pass: %s", error)
        return TICK_S

    def expire(self) -> int:
        """Remove what has expired in all buckets, and the uploads of deleted buckets. Returns the number of rows."""
        self._proposer.refresh()
        count = orphaned_uploads.remove_all_orphans(self._raft_node, self._proposer)
        for bucket in map(bucket_of, self._rows(BUCKET, "")):
            if (now_ms := self._confirmed_ms()) is None:
                break
            rules = active_rules(bucket.lifecycle)
            for rule in rules:
                count += self._expire_objects(bucket, rule, now_ms)
                count += self._expire_versions(bucket, rule, now_ms)
                count += self._expire_markers(bucket, rule, now_ms)
            count += self._abort_uploads(bucket.name, rules, now_ms)
        if count:
            log.info("removed expired items from buckets", extra={"rows": count})
        return count

    def _expire_objects(self, bucket: BucketInfo, rule: Rule, now_ms: int) -> int:
        """Expire the objects older than the rule's days, or all matching objects once its date has passed."""
        count = 0
        if "expire_days" not in rule and not 0 < rule.get("expire_at", 0) <= now_ms:
            return 0
        scan = functools.partial(scan_rows, self._raft_node, PAGE)
        for row in self._rows(OBJECT, bucket.name, rule["prefix"]):
            if (at_ms := expiration_ms(rule, _dated(row))) is not None and at_ms <= now_ms:
                change = delete(KeyState.of_rows(bucket, row.row_key.key, row, scan), now_ms)
                self._proposer.commit(change.txn._replace(origin=events.EXPIRY))
                count += 1
        return count

    def _expire_versions(self, bucket: BucketInfo, rule: Rule, now_ms: int) -> int:
        """Remove versions that have been noncurrent for too long, except the newest `old_kept` and locked ones."""
        if not removes_noncurrent(rule):
            return 0
        count = 0
        for newest, older in self._versions(bucket, rule):
            versions = itertools.chain([newest] if newest else [], older)
            kept = collections.deque(itertools.islice(versions, rule.get("old_kept", 0) + 1), MAX_WITNESSES)
            for successor, row in itertools.pairwise(itertools.chain([kept[-1]], versions)):
                if is_noncurrent_due(rule, _dated(row), _dated(successor), now_ms):
                    count += self._drop(bucket, row, _witnesses(list(kept)))
        return count

    def _expire_markers(self, bucket: BucketInfo, rule: Rule, now_ms: int) -> int:
        """Remove delete markers that no longer hide any version, at once or when they are as old as the rule's days."""
        count = 0
        for newest, older in self._versions(bucket, rule) if removes_markers(rule) else ():
            first, *others = itertools.islice(older, 2)
            is_lone = newest is None and not others and not _dated(first).cid
            if is_lone and (rule["expire_marks"] or due_ms(_dated(first).at, rule["expire_days"]) <= now_ms):
                count += self._drop(bucket, first)
        return count

    def _versions(self, bucket: BucketInfo, rule: Rule) -> Iterator[tuple[Row | None, Iterator[Row]]]:
        """Yield each matching key's current version or None, and its older versions and markers, newest first."""
        rows = self._rows(VERSION, bucket.name, rule["prefix"])
        for key, older in itertools.groupby(rows, lambda row: row.row_key.key):
            yield self._raft_node.read(methodcaller("row", RowKey(OBJECT, bucket.name, key))), older

    def _drop(self, bucket: BucketInfo, row: Row, witnesses: Sequence[Row] = ()) -> int:
        seen = *((it.row_key, it.seq) for it in (row, *witnesses)), (bucket.row_key, bucket.seq)
        return isinstance(self._proposer.commit(Txn(((row.row_key, None),), seen, origin=events.EXPIRY)), int)

    def _abort_uploads(self, bucket: str, rules: list[Rule], now_ms: int) -> int:
        """Abort uploads that are too old, then remove parts that belong to no upload."""
        count, active = 0, set()
        for row in self._rows(UPLOAD, bucket):
            days = min((
                rule["abort_days"] for rule in rules
                if rule.get("abort_days") and row.row_key.key.startswith(rule["prefix"])
            ), default=ABORT_DAYS)
            abort = Txn(((row.row_key, None),), ((row.row_key, row.seq),))
            if due_ms(_dated(row).at, days) <= now_ms and isinstance(self._proposer.commit(abort), int):
                count += 1
            else:
                active.add(upload_id(row.row_key.version))
        cutoff_ms = now_ms - DAY_MS  # spares the parts of uploads that began after the scan above
        for row in self._rows(PART, bucket):
            if row.row_key.key not in active and _dated(row).at < cutoff_ms:
                self._proposer.commit(Txn(((row.row_key, None),), ((row.row_key, row.seq),)))
                count += 1
        return count

    def _rows(self, kind: str, bucket: str, prefix: str = "") -> Iterator[Row]:
        """Yield the rows with a key prefix, so that a rule for `tmp/` does not read millions of other rows."""
        return scan_rows(self._raft_node, PAGE, RowKey(kind, bucket, prefix, MIN_VERSION), prefix_end(prefix))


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
