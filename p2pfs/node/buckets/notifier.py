"""Delivers the ledger's events to webhooks, and reports those that fail.

Only the leader delivers, with a greenlet for each webhook. It deletes events after their delivery, so the next leader
repeats at most a page.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.config import Config
from p2pfs.core.advice import Advice
from p2pfs.core.buckets.rows import BUCKET
from p2pfs.core.features import Feature, require
from p2pfs.core.meta.ledger import Row, Txn
from p2pfs.core.problems import Problem
from p2pfs.node.buckets.webhook_sender import WebhookSender
from p2pfs.node.meta.ledger_bulk import all_rows
from p2pfs.node.meta.proposer import Proposer, check_quota
from p2pfs.node.meta.raft_node import RaftNode, now_s
from p2pfs.node.worker import Worker
from p2pfs.store.meta import event_outbox
from p2pfs.store.meta.ledger_reader import LedgerReader

log = logging.getLogger(__name__)

PAGE = 512
TICK_S = 0.5
LINGER_S = 0.1
"""The pause after a short page. It lets events collect, so that their deletions take few commits from writers."""
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.25, 10.0
REPORT_AFTER = 3
"""The number of failed attempts in a row that makes a webhook a problem."""
RULES_CHECK_S = 10.0
Senders = dict[str, WebhookSender]


class _Failure(NamedTuple):
    reason: str
    attempts: int


def prepare_senders(config: Config) -> Senders:
    """Return the senders for `Notifier.configure`. Call this in a native thread. Raises ConfigError."""
    return {webhook.name: WebhookSender(webhook, config) for webhook in config.s3.webhooks}


class Notifier(Worker):
    """A node's delivery of events."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer) -> None:
        super().__init__("events", green.Group("ledger"))
        self._raft_node = raft_node
        self._proposer = proposer
        self._senders: Senders = {}
        self._workers: dict[str, green.Event] = {}
        """The webhooks that have a greenlet, each with the event that wakes it."""
        self._failures: dict[str, _Failure] = {}
        self._delivered: dict[str, list[Row]] = {}
        """Events that are yet to be deleted. While that fails, as on a full disk, nothing is sent again."""
        self._in_rules: set[str] = set()
        """The webhooks that rules name. It is only kept current while `_problems` needs it."""
        self._dropped = {target: backlog.dropped for target, backlog in raft_node.ledger.backlogs.items()}

    def configure(self, senders: Senders, max_backlog: int) -> None:
        """Use these webhooks from the next request on."""
        self._senders, self._proposer.max_backlog = senders, max_backlog

    def start(self) -> None:
        """Start delivering whenever this node leads."""
        self._raft_node.on_events = self._wake_workers
        self._group.loop("events", self._tick)
        self._group.loop("event-checks", self._check)

    def stop(self) -> None:
        """Stop delivering, also the events that Raft applies from now on."""
        self._raft_node.on_events = lambda: None
        super().stop()

    def _tick(self) -> float:
        self._wake_workers()
        return TICK_S

    def _wake_workers(self) -> None:
        for target, backlog in self._raft_node.ledger.backlogs.items():
            if backlog.pending and self._is_responsible(target):
                if target not in self._workers:
                    self._workers[target] = green.Event()
                    self._group.supervise(f"webhook-{target}", self._work, target)
                self._workers[target].set()

    def _is_responsible(self, target: str) -> bool:
        return self._raft_node.raft.is_leader and target in self._senders

    def _may_send(self, target: str, sender: WebhookSender) -> bool:
        """Not after a reload, nor without a lease: a replaced leader would send old events after the new leader's."""
        return self._senders.get(target) is sender and self._raft_node.raft.read_index(now_s()) is not None

    def _work(self, target: str) -> None:
        wake = self._workers[target]
        while self._is_responsible(target):
            with contextlib.closing(self._senders[target]) as sender:
                while self._is_responsible(target) and self._senders[target] is sender:
                    if wake.wait(TICK_S):
                        wake.clear()
                        green.sleep(self._deliver_page(target, sender))
        del self._workers[target]
        self._failures.pop(target, None)
        self._delivered.pop(target, None)

    def _deliver_page(self, target: str, sender: WebhookSender) -> float:
        """Deliver the oldest events and delete them. Returns how long to pause."""
        try:
            self._delete_delivered(target)
            if not self._raft_node.has_applied(self._proposer.read_index()):
                return LINGER_S
            rows = self._raft_node.read(functools.partial(event_outbox.oldest, target=target, limit=PAGE))
            self._delivered[target], reason = sender.send(rows, lambda: self._may_send(target, sender))
            counter = metrics.EVENTS_DISCARDED if sender.is_discarding else metrics.EVENTS_DELIVERED
            counter.labels(target).inc(len(self._delivered[target]))
            backoff_s = self._record_attempt(target, reason)
            self._delete_delivered(target)
        except (errors.Unreachable, errors.DeadlinePassed, errors.NoSpace) as error:
            log.debug("events for the webhook %s wait for the ledger: %s", target, error)
            return TICK_S
        return backoff_s or (0.0 if len(rows) == PAGE else LINGER_S)

    def _record_attempt(self, target: str, reason: str) -> float:
        """Record why a page failed, or that it did not. Returns the backoff."""
        if not reason:
            self._failures.pop(target, None)
            return 0.0
        metrics.EVENT_FAILURES.labels(target).inc()
        attempts = self._failures[target].attempts + 1 if target in self._failures else 1
        self._failures[target] = _Failure(reason, attempts)
        return min(MIN_BACKOFF_S * 2.0 ** min(attempts - 1, 16), MAX_BACKOFF_S)

    def _delete_delivered(self, target: str) -> None:
        if rows := self._delivered.get(target):  # conditionally, because another leader may have reused a slot
            change = Txn(tuple((row.row_key, None) for row in rows), tuple((row.row_key, row.seq) for row in rows))
            check_quota(self._proposer.commit_as_leader([change])[0])
            del self._delivered[target]

    # --- reports -------------------------------------------------------------------------------------

    def _check(self) -> float:
        backlogs = self._raft_node.ledger.backlogs
        for target, backlog in backlogs.items():
            if (count := backlog.dropped - self._dropped.get(target, 0)) > 0 and self._raft_node.raft.is_leader:
                log.error("the backlog of the webhook %s is full: %d more events were dropped", target, count)
            self._dropped[target] = backlog.dropped
        if backlogs.keys() - self._senders.keys() or self._upgrade_reason():
            with contextlib.suppress(errors.Unready):
                self._in_rules = self._raft_node.read(_targets_in_rules)
        return RULES_CHECK_S

    def _upgrade_reason(self) -> str:
        try:
            require(Feature.NOTIFICATIONS, self._raft_node.cluster.members())
        except errors.Refused as error:
            return str(error)
        return ""

    def problems(self) -> list[Problem]:
        """Return what keeps events from their webhooks. Does not block."""
        texts = self._problems() if self._raft_node.raft.voters else ()
        return [Problem("degraded", text, (Advice("inspect"),)) for text in texts]

    def _problems(self) -> Iterator[str]:
        raft_node = self._raft_node
        if self._in_rules and (reason := self._upgrade_reason()):
            yield f"writes cause no events while an older member is the Raft leader: {reason}"
        for target, backlog in sorted(raft_node.ledger.backlogs.items()):
            waiting = f"events waiting: {backlog.pending:,}"
            if not raft_node.raft.is_leader:
                if target not in self._senders and target in self._in_rules and raft_node.id in raft_node.raft.voters:
                    yield (
                        f"{raft_node.name} has no webhook {target}, so events would wait if it became the Raft leader; "
                        "add it to [s3] webhooks there"
                    )
            elif backlog.pending:
                if target not in self._senders:
                    yield (
                        f"the Raft leader, {raft_node.name}, has no webhook {target} ({waiting}); add it to "
                        f"[s3] webhooks there, or add `{target} discard` to delete its events"
                    )
                elif (failure := self._failures.get(target)) and failure.attempts >= REPORT_AFTER:
                    yield (
                        f"{raft_node.name} cannot deliver to the webhook {target}: {failure.reason} ({waiting}); "
                        "repair the receiver, or correct [s3] webhooks"
                    )
                if backlog.dropped_lately:
                    yield (
                        f"the backlog of the webhook {target} overflowed (events dropped: {backlog.dropped_lately:,}); "
                        "its receiver has to list the buckets to catch up"
                    )

    def refresh_metrics(self) -> None:
        """Export the state of each webhook."""
        backlogs = self._raft_node.ledger.backlogs
        metrics.EVENTS_MAX_PENDING.set(self._proposer.max_backlog)
        for target in backlogs.keys() | self._senders.keys():
            backlog = backlogs.get(target, event_outbox.Backlog())
            is_lacking = self._raft_node.raft.is_leader and backlog.pending and target not in self._senders
            metrics.EVENTS_PENDING.labels(target).set(backlog.pending)
            if self._raft_node.is_complete and self._raft_node.raft.voters:  # or old drops would raise an alert
                metrics.EVENTS_DROPPED.labels(target).set(backlog.dropped)
            metrics.WEBHOOK_FAILING.labels(target).set(bool(is_lacking or target in self._failures))


def _targets_in_rules(reader: LedgerReader) -> set[str]:
    return {rule.target for row in all_rows(reader, BUCKET) for rule in event_outbox.bucket_rules(row.value)}
