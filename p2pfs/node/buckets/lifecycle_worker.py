"""Applies S3 lifecycle rules: expires objects and old versions, and aborts incomplete multipart uploads.

Only the leader does this, so that it happens once, and only with a confirmed time. A row that changed after it was read
is kept.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any

from p2pfs import errors, green
from p2pfs.core.buckets import events, object_lock
from p2pfs.core.buckets.lifecycle import DAY_MS, active_rules, due_ms, expiry_ms, selects
from p2pfs.core.buckets.transactions import BUCKET, OBJECT, PART, VERSION, Rows, delete_rows
from p2pfs.core.meta.ledger import Row, RowKey, Txn, value_of
from p2pfs.node.buckets import orphaned_uploads
from p2pfs.node.meta.ledger_bulk import row_pages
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
TOMBSTONE_DAYS = 7
"""Days for which row deletions are remembered. A node that was down for longer refetches all rows."""


class LifecycleWorker(Worker):
    """Periodically applies the lifecycle rules of each bucket."""

    def __init__(
        self, raft_node: RaftNode, proposer: Proposer, grace_s: Callable[[], float],
        confirmed_ms: Callable[[], int | None],
    ) -> None:
        """`grace_s` returns how long removed content is retained."""
        super().__init__("lifecycle", green.Group("ledger"))
        self._raft_node = raft_node
        self._proposer = proposer
        self._grace_s = grace_s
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
                raft_node.run(raft_node.ledger.purge, now_ms, int(self._grace_s() * 1000), TOMBSTONE_DAYS)
        except (errors.Unreachable, errors.NoSpace) as error:
            log.info("lifecycle expiry continues in the next pass: %s", error)
        return TICK_S

    def expire(self) -> int:
        """Remove what has expired in all buckets, and the uploads of deleted buckets. Returns the number of rows."""
        self._proposer.refresh()
        count = orphaned_uploads.remove_all_orphans(self._raft_node, self._proposer)
        for bucket in self._rows(BUCKET, ""):
            if (now_ms := self._confirmed_ms()) is None:
                break
            rules = active_rules(value_of(bucket).get("lifecycle", []))
            for rule in rules:
                count += self._expire_objects(bucket, rule, now_ms)
                count += self._expire_versions(bucket, rule, now_ms)
                count += self._expire_markers(bucket, rule)
            count += self._abort_uploads(bucket.row_key.key, rules, now_ms)
        if count:
            log.info("removed expired items from buckets", extra={"rows": count})
        return count

    def _expire_objects(self, bucket: Row, rule: dict[str, Any], now_ms: int) -> int:
        """Expire the objects older than the rule's days, or all matching objects once its date has passed."""
        count = 0
        if "expire_days" not in rule and not 0 < rule.get("expire_at", 0) <= now_ms:
            return 0
        for row in self._with_prefix(OBJECT, bucket.row_key.key, rule["prefix"]):
            if (at_ms := expiry_ms(rule, row.row_key.key, value_of(row))) is not None and at_ms <= now_ms:
                older = functools.partial(self._rows, VERSION, bucket.row_key.key, row.row_key.key)
                changed = delete_rows(bucket, row.row_key.key, row, older, now_ms)
                self._commit(bucket, row, changed)
                count += 1
        return count

    def _expire_versions(self, bucket: Row, rule: dict[str, Any], now_ms: int) -> int:
        """Remove versions that have been noncurrent for too long, except the newest `old_kept` and locked ones."""
        if (days := rule.get("old_days")) is None:
            return 0
        count = 0
        for newest, older in self._versions(bucket, rule):
            pairs = itertools.pairwise(itertools.chain([newest] if newest else [], older))
            for successor, row in itertools.islice(pairs, rule.get("old_kept", 0), None):
                value = value_of(row)
                # The successor may have been stamped by an older version whose clock was behind.
                is_due = due_ms(max(value_of(successor)["at"], value["at"]), days) <= now_ms
                if is_due and selects(rule, value) and not object_lock.is_locked(value.get("lock", {}), now_ms):
                    count += self._drop(bucket, row)
        return count

    def _expire_markers(self, bucket: Row, rule: dict[str, Any]) -> int:
        """Remove delete markers that no longer hide any version."""
        count = 0
        for newest, older in self._versions(bucket, rule) if rule.get("expire_marks") else ():
            first, *others = itertools.islice(older, 2)
            if newest is None and not others and "cid" not in value_of(first):
                count += self._drop(bucket, first)
        return count

    def _versions(self, bucket: Row, rule: dict[str, Any]) -> Iterator[tuple[Row | None, Iterator[Row]]]:
        """Yield each matching key's current version or None, and its older versions and markers, newest first."""
        name = bucket.row_key.key
        rows = self._with_prefix(VERSION, name, rule["prefix"])
        for key, older in itertools.groupby(rows, lambda row: row.row_key.key):
            yield self._raft_node.read(lambda it, key=key: it.row(RowKey(OBJECT, name, key))), older  # type: ignore[misc]

    def _drop(self, bucket: Row, row: Row) -> int:
        self._commit(bucket, row, [(row.row_key, None)])
        return 1

    def _commit(self, bucket: Row, expired: Row, changed: Rows) -> None:
        seen = (expired.row_key, expired.seq), (bucket.row_key, bucket.seq)
        self._proposer.commit(Txn(tuple(changed), seen, origin=events.EXPIRY))

    def _abort_uploads(self, bucket: str, rules: list[dict[str, Any]], now_ms: int) -> int:
        """Abort uploads that are too old, then remove parts that belong to no upload."""
        count, active = 0, set()
        for row in self._rows(orphaned_uploads.UPLOAD, bucket):
            days = min((
                rule["abort_days"] for rule in rules
                if rule.get("abort_days") and row.row_key.key.startswith(rule["prefix"])
            ), default=ABORT_DAYS)
            if due_ms(value_of(row)["at"], days) <= now_ms:
                self._proposer.commit(Txn(((row.row_key, None),), ((row.row_key, row.seq),)))
                count += 1
            else:
                active.add(f"{row.row_key.version:014x}")
        cutoff_ms = now_ms - DAY_MS  # spares the parts of uploads that began after the scan above
        for row in self._rows(PART, bucket):
            if row.row_key.key not in active and value_of(row)["at"] < cutoff_ms:
                self._proposer.commit(Txn(((row.row_key, None),), ((row.row_key, row.seq),)))
                count += 1
        return count

    def _rows(self, kind: str, bucket: str, key: str = "") -> Iterator[Row]:
        """Yield the rows of one key, or of all keys if `key` is empty."""
        return self._scan(kind, bucket, key, f"{key}\0" if key else None)

    def _with_prefix(self, kind: str, bucket: str, prefix: str) -> Iterator[Row]:
        """Yield the rows with a key prefix, so that a rule for `tmp/` does not read millions of other rows."""
        return itertools.takewhile(lambda row: row.row_key.key.startswith(prefix), self._scan(kind, bucket, prefix))

    def _scan(self, kind: str, bucket: str, first: str, end: str | None = None) -> Iterator[Row]:
        return chain.from_iterable(row_pages(self._raft_node, RowKey(kind, bucket, first, -(2**63)), PAGE, end))
