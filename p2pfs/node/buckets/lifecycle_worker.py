"""Applies S3 lifecycle rules: expires objects and old versions, and aborts incomplete multipart uploads.

Only the leader does this, so that it happens once, and only with a confirmed time. It reads a whole bucket once a day
and when its settings change, and otherwise only the keys that were written.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import methodcaller

from p2pfs import errors, green
from p2pfs.core.buckets import events
from p2pfs.core.buckets.lifecycle import DAY_MS
from p2pfs.core.buckets.rows import BUCKET, VERSION_KINDS, bucket_of
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.repair.rate_limit import pause_after
from p2pfs.node.buckets import orphaned_uploads
from p2pfs.node.buckets.expiry import PAGE, Expiry, Step
from p2pfs.node.meta.ledger_bulk import commit_merged, scan_rows
from p2pfs.node.meta.proposer import Proposer
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.node.worker import Worker
from p2pfs.store.meta.event_outbox import BACKLOGS, Backlog

log = logging.getLogger(__name__)

SCAN_INTERVAL_S = 600.0
"""Interval between passes. A pass also runs after midnight UTC, and when this node becomes the leader."""
TICK_S = 2.0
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
