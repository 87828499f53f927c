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
from typing import Any

from p2pfs import errors
from p2pfs.core.meta import object_lock
from p2pfs.core.meta.buckets import BUCKET, OBJECT, PART, VERSION, removed, value_of
from p2pfs.core.meta.ledger import Change, Row, RowKey
from p2pfs.node.meta import orphaned_uploads
from p2pfs.node.meta.proposer import Proposer
from p2pfs.node.meta.raft_node import RaftNode

log = logging.getLogger(__name__)

LOOK_S = 600.0
"""Interval between passes. A pass also runs after midnight UTC, and when this node becomes the leader."""
TICK_S = 2.0
PAGE = 500
DAY_MS = 24 * 3600 * 1000
ABORT_DAYS = 7
"""Days after which a multipart upload is aborted, unless a rule of its bucket says otherwise."""
GONE_DAYS = 7
"""Days for which row deletions are remembered. A node that was down for longer refetches all rows."""


def due_ms(at_ms: int, days: int) -> int:
    """Return the time `days` after `at_ms`, rounded up to the next midnight UTC as Amazon S3 does."""
    return (at_ms // DAY_MS + days + 1) * DAY_MS


class LifecycleWorker:
    """Periodically applies the lifecycle rules of each bucket."""

    def __init__(
        self, raft_node: RaftNode, proposer: Proposer, grace_s: Callable[[], float],
        confirmed_ms: Callable[[], int | None],
    ) -> None:
        """`grace_s` returns how long removed content is retained."""
        self._raft_node = raft_node
        self._proposer = proposer
        self._grace_s = grace_s
        self._confirmed_ms = confirmed_ms
        self._looked_at = -math.inf
        self._looked_as: tuple[bool, int | None] = (False, None)
        """Whether this node was the leader at the last pass, and the confirmed day."""

    def start(self) -> None:
        """Start the worker in the Raft node's greenlet group."""
        self._raft_node.group.loop("expire", self._tick, first_s=TICK_S)

    def _tick(self) -> float:
        raft_node, now_ms = self._raft_node, self._confirmed_ms()
        is_leader = raft_node.keeper.is_leader
        state = (is_leader, None if now_ms is None else now_ms // DAY_MS)
        if state == self._looked_as and time.monotonic() < self._looked_at + LOOK_S:
            return TICK_S
        self._looked_as, self._looked_at = state, time.monotonic()
        try:
            if is_leader:
                self.expire()
            if raft_node.keeper.voters and now_ms is not None:
                raft_node.run(raft_node.ledger.forget, now_ms, int(self._grace_s() * 1000), GONE_DAYS)
        except (errors.Unreachable, errors.NoSpace) as error:
            log.info("lifecycle expiry continues in the next pass: %s", error)
        return TICK_S

    def expire(self) -> int:
        """Remove what has expired in all buckets, and the uploads of deleted buckets. Returns the number of rows."""
        self._proposer.refresh()
        gone = orphaned_uploads.remove_all_orphans(self._raft_node, self._proposer)
        for bucket in self._rows(BUCKET, ""):
            if (now_ms := self._confirmed_ms()) is None:
                break
            rules = value_of(bucket).get("lifecycle", [])
            for rule in rules:
                if rule.get("is_enabled"):
                    gone += self._expire_objects(bucket, rule, now_ms)
                    gone += self._expire_versions(bucket, rule, now_ms)
                    gone += self._expire_marks(bucket, rule)
            gone += self._end_uploads(bucket.place.key, rules, now_ms)
        if gone:
            log.info("removed expired items from buckets", extra={"rows": gone})
        return gone

    def _expire_objects(self, bucket: Row, rule: dict[str, Any], now_ms: int) -> int:
        """Expire the objects older than the rule's days, or all matching objects once its date has passed."""
        gone, days = 0, rule.get("expire_days")
        if days is None and not 0 < rule.get("expire_at", 0) <= now_ms:
            return 0
        for row in self._below(OBJECT, bucket.place.key, rule["prefix"]):
            if days is None or due_ms(value_of(row)["at"], days) <= now_ms:
                older = functools.partial(self._rows, VERSION, bucket.place.key, row.place.key)
                changed = removed(bucket, row.place.key, row, older, now_ms)
                self._proposer.change(Change(tuple(changed), ((row.place, row.seq), (bucket.place, bucket.seq))))
                gone += 1
        return gone

    def _expire_versions(self, bucket: Row, rule: dict[str, Any], now_ms: int) -> int:
        """Remove versions that have been noncurrent for too long, except the newest `old_kept` and locked ones."""
        if (days := rule.get("old_days")) is None:
            return 0
        gone = 0
        for newest, older in self._versions(bucket, rule):
            pairs = itertools.pairwise(itertools.chain([newest] if newest else [], older))
            for next_, row in itertools.islice(pairs, rule.get("old_kept", 0), None):
                value = value_of(row)
                # The successor may have been stamped by an older version whose clock was behind.
                is_due = due_ms(max(value_of(next_)["at"], value["at"]), days) <= now_ms
                if is_due and not object_lock.holds(value.get("lock", {}), now_ms):
                    gone += self._drop(bucket, row)
        return gone

    def _expire_marks(self, bucket: Row, rule: dict[str, Any]) -> int:
        """Remove delete markers that no longer hide any version."""
        gone = 0
        for newest, older in self._versions(bucket, rule) if rule.get("expire_marks") else ():
            first, *others = itertools.islice(older, 2)
            if newest is None and not others and "cid" not in value_of(first):
                gone += self._drop(bucket, first)
        return gone

    def _versions(self, bucket: Row, rule: dict[str, Any]) -> Iterator[tuple[Row | None, Iterator[Row]]]:
        """Yield each matching key's current version or None, and its older versions and markers, newest first."""
        name = bucket.place.key
        found = self._below(VERSION, name, rule["prefix"])
        for key, older in itertools.groupby(found, lambda row: row.place.key):
            yield self._raft_node.read(lambda it, key=key: it.row(RowKey(OBJECT, name, key))), older  # type: ignore[misc]

    def _drop(self, bucket: Row, row: Row) -> int:
        self._proposer.change(Change(((row.place, None),), ((row.place, row.seq), (bucket.place, bucket.seq))))
        return 1

    def _end_uploads(self, bucket: str, rules: list[dict[str, Any]], now_ms: int) -> int:
        """Abort uploads that are too old, then remove parts that belong to no upload."""
        gone, alive = 0, set()
        for row in self._rows(orphaned_uploads.UPLOAD, bucket):
            days = min((
                rule["abort_days"] for rule in rules
                if rule.get("is_enabled") and rule.get("abort_days") and row.place.key.startswith(rule["prefix"])
            ), default=ABORT_DAYS)
            if due_ms(value_of(row)["at"], days) <= now_ms:
                self._proposer.change(Change(((row.place, None),), ((row.place, row.seq),)))
                gone += 1
            else:
                alive.add(f"{row.place.version:014x}")
        old_ms = now_ms - DAY_MS  # spares the parts of uploads that began after the scan above
        for row in self._rows(PART, bucket):
            if row.place.key not in alive and value_of(row)["at"] < old_ms:
                self._proposer.change(Change(((row.place, None),), ((row.place, row.seq),)))
                gone += 1
        return gone

    def _rows(self, kind: str, bucket: str, key: str = "") -> Iterator[Row]:
        """Yield the rows of one key, or of all keys if `key` is empty."""
        return self._between(kind, bucket, key, f"{key}\0" if key else None)

    def _below(self, kind: str, bucket: str, prefix: str) -> Iterator[Row]:
        """Yield the rows with a key prefix, so that a rule for `tmp/` does not read millions of other rows."""
        return itertools.takewhile(lambda row: row.place.key.startswith(prefix), self._between(kind, bucket, prefix))

    def _between(self, kind: str, bucket: str, first: str, end: str | None = None) -> Iterator[Row]:
        place = RowKey(kind, bucket, first, -(2**63))
        while page := self._raft_node.read(lambda it, place=place: it.after(place, PAGE, end)):  # type: ignore[misc]
            yield from page
            place = page[-1].place
