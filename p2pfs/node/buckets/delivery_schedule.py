"""Chooses which of a webhook's events to try next, so that a refused event holds up only those of its key.

One scan goes through the queue and tries each event once. A second one starts again from the oldest event, with pauses,
and replaces the first when it has caught up. Nothing here is durable: a new leader starts from the oldest event.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from p2pfs.core.meta.ledger import Row
from p2pfs.node.buckets.webhook_sender import Pending, Sent

LINGER_S = 0.1
"""The pause after a short page. It lets events collect, so that their deletions take few commits from writers."""
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.25, 10.0


@dataclass
class Scan:
    """A position in the queue. Every event up to it that still waits has its key in `held`."""

    last: Row | None = None
    """None before the oldest event."""
    sequencer: int = 0
    held: set[int] = field(default_factory=set)
    """Hashes of the keys with an event that failed. There are at most as many as waiting events."""
    has_delivered: bool = False

    def advance(self, page: Sequence[Pending], delivered: Collection[Pending]) -> bool:
        """Move past the events that are delivered or held. Returns whether those are all."""
        self.has_delivered |= bool(delivered)
        for it in page:
            if it not in delivered and it.key not in self.held:
                return False
            self.last, self.sequencer = it.row, it.event.sequencer
        return True


@dataclass
class _Backoff:
    due_s: float = 0.0
    pause_s: float = MIN_BACKOFF_S

    def delay(self, now_s: float) -> None:
        self.due_s, self.pause_s = now_s + self.pause_s, min(2 * self.pause_s, MAX_BACKOFF_S)


class DeliverySchedule:
    """The progress of one webhook under one leader."""

    def __init__(self) -> None:
        self.failures = 0
        """The number of pages with a failure since no key was held."""
        self.reason = ""
        """Why the last of them failed."""
        self._first, self._retry = Scan(), Scan()
        self._first_backoff, self._retry_backoff = _Backoff(), _Backoff()
        self._is_retry = False

    def next_scan(self, now_s: float) -> Scan | None:
        """Return the scan whose next page is due, if any. They take turns."""
        is_first_due = now_s >= self._first_backoff.due_s
        is_retry_due = bool(self._first.held) and now_s >= self._retry_backoff.due_s
        self._is_retry = is_retry_due and not (self._is_retry and is_first_due)
        return self._retry if self._is_retry else self._first if is_first_due else None

    def record(self, page: Sequence[Pending], is_last: bool, sent: Sent, now_s: float) -> float:
        """Record what became of the page of `next_scan`. Returns how long to pause."""
        scan = self._retry if self._is_retry else self._first
        is_at_end = scan.advance(page, set(sent.delivered)) and is_last
        if sent.reason:
            self.failures, self.reason = self.failures + 1, sent.reason
        if self._is_retry:
            self._record_retry(is_at_end, sent, now_s)
        elif sent.delivered:
            self._first_backoff = _Backoff()
        elif sent.is_unreachable:
            self._first_backoff.delay(now_s)
        if not self._first.held:
            self.failures, self._first, self._retry_backoff = 0, Scan(), _Backoff()
        elif not self._retry_backoff.due_s:
            self._retry_backoff.delay(now_s)
        return LINGER_S if is_last else 0.0

    def _record_retry(self, is_at_end: bool, sent: Sent, now_s: float) -> None:
        if is_at_end or self._retry.sequencer >= self._first.sequencer:
            if self._retry.has_delivered and len(self._retry.held) < len(self._first.held):  # the receiver recovers
                self._first_backoff, self._retry_backoff = _Backoff(), _Backoff()
            self._first, self._retry = self._retry, Scan()
            self._retry_backoff.delay(now_s)
        elif sent.reason and not sent.delivered:
            self._retry_backoff.delay(now_s)
        elif not sent.delivered:
            self._retry_backoff.due_s = now_s + LINGER_S  # reading held events must not keep the node busy
