"""Delivers the ledger's events to webhooks, and reports those that fail.

Only the leader delivers, with a greenlet for each webhook. It deletes events after their delivery, so the next leader
repeats at most a page.
"""

import contextlib
import functools
import logging
import time
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

from p2pfs import errors, green, metrics
from p2pfs.buckets.events import event_outbox
from p2pfs.buckets.events.event_messages import QueuedEvent
from p2pfs.buckets.events.event_outbox import BACKLOGS
from p2pfs.buckets.rows import BUCKET
from p2pfs.config import Config
from p2pfs.config.webhooks import DISCARD, Webhook
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.formats.problems import Advice, Problem
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.proposer import Proposer, check_outcome
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import Outcome, Row, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.worker import Worker
lazy from p2pfs.net import webhook_client
lazy from p2pfs.net.webhook_client import NotAccepted, WebhookClient

log = logging.getLogger(__name__)

PAGE = 512
TICK_S = 0.5
REPORT_AFTER = 3
"""The number of failed attempts that makes a webhook a problem."""
RULES_CHECK_S = 10.0
Senders = dict[str, "WebhookSender"]


def prepare_senders(config: Config) -> Senders:
    """Return the senders for `Notifier.configure`. Call this in a native thread. Raises ConfigError."""
    return {webhook.name: WebhookSender(webhook, config) for webhook in config.s3.webhooks}


class Notifier(Worker):
    """A node's delivery of events."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, max_backlog: Callable[[], int]) -> None:
        super().__init__("events", green.Group("ledger"))
        self._raft_node = raft_node
        self._proposer = proposer
        self._max_backlog = max_backlog
        self._senders: Senders = {}
        self._workers: dict[str, green.Event] = {}
        """The webhooks that have a greenlet, each with the event that wakes it."""
        self._schedules: dict[str, DeliverySchedule] = {}
        self._delivered: dict[str, list[Row]] = {}
        """Events that are yet to be deleted. While that fails, as on a full disk, nothing is sent again."""
        self._in_rules: set[str] = set()
        """The webhooks that rules name. It is only kept current while `_problems` needs it."""
        self._dropped = {target: backlog.dropped for target, backlog in raft_node.watched(BACKLOGS).items()}
        self._add_loop("events", self._wake_workers, wakes_on=[raft_node.changes])
        self._add_loop("event-checks", self._check, wakes_on=[raft_node.changes])

    def configure(self, senders: Senders) -> None:
        """Use these webhooks from the next request on."""
        self._senders = senders

    def _wake_workers(self) -> green.Idle:
        waiting = [target for target, backlog in self._raft_node.watched(BACKLOGS).items() if backlog.pending]
        for target in filter(self._is_responsible, waiting):
            if target not in self._workers:
                self._workers[target] = green.Event()
                self._group.supervise(f"webhook-{target}", self._work, target)
            self._workers[target].set()
        if waiting:
            return green.Idle(max_s=TICK_S)
        return green.Idle(0.0 if self._senders else TICK_S)

    def _is_responsible(self, target: str) -> bool:
        return self._raft_node.raft.is_leader and target in self._senders

    def _may_send(self, target: str, sender: WebhookSender) -> bool:
        """Not after a reload, nor without a lease: a replaced leader would send old events after the new leader's."""
        return self._senders.get(target) is sender and self._raft_node.raft.read_index(since_boot_s()) is not None

    def _work(self, target: str) -> None:
        wake = self._workers[target]
        while self._is_responsible(target):
            with contextlib.closing(self._senders[target]) as sender:
                raft, term = self._raft_node.raft, self._raft_node.raft.term
                self._schedules.pop(target, None)  # it is of another term or another receiver
                while self._senders.get(target) is sender and raft.is_leader and raft.term == term:
                    if wake.wait(TICK_S):
                        wake.clear()
                        if not (pause_s := self._deliver_page(target, sender)):
                            wake.set()
                        green.sleep(pause_s)
        del self._workers[target]
        self._schedules.pop(target, None)
        self._delivered.pop(target, None)

    def _deliver_page(self, target: str, sender: WebhookSender) -> float:
        """Deliver the events that are due and delete them. Returns how long to pause."""
        schedule = self._schedules.setdefault(target, DeliverySchedule())
        try:
            self._delete_delivered(target)
            if not self._raft_node.has_applied(self._proposer.read_index()):
                return LINGER_S
            if (scan := schedule.next_scan(since_boot_s())) is None:
                return LINGER_S
            if schedule.failures and self._raft_node.read(lambda it: event_outbox.is_fragmented(it, target)):
                del self._schedules[target]  # its positions become wrong
                self._compact(target)
                return LINGER_S
            page = list(map(Pending, self._page(target, scan.last)))
            sent = sender.send(page, scan.held, lambda: self._may_send(target, sender))
            pause_s = schedule.record(page, len(page) < PAGE, sent, since_boot_s())
            self._delivered[target] = [it.row for it in sent.delivered]
            counter = metrics.EVENTS_DISCARDED if sender.is_discarding else metrics.EVENTS_DELIVERED
            counter.labels(target).inc(len(sent.delivered))
            if sent.reason:
                metrics.EVENT_FAILURES.labels(target).inc()
            self._delete_delivered(target)
        except (errors.Unreachable, errors.DeadlinePassed, errors.NoSpace) as error:
            log.debug("events for the webhook %s wait for the ledger: %s", target, error)
            return TICK_S
        return pause_s

    def _page(self, target: str, after: Row | None) -> list[Row]:
        return self._raft_node.read(lambda it: event_outbox.oldest(it, target, PAGE, after))

    def _compact(self, target: str) -> None:
        """Close the gaps between the waiting events. The newest move first, so that every step keeps the order."""
        slots, rows = array("l"), self._page(target, None)
        while rows:
            slots.extend(row.row_key.version for row in rows)
            rows = self._page(target, rows[-1]) if len(rows) == PAGE else []
        end = slots.pop() if slots else 0
        while slots:
            move = functools.partial(event_outbox.move_before, target=target, slots=slots[-PAGE:], end=end)
            change, count = self._raft_node.read(move)
            if not isinstance(self._commit(change), int):
                return
            end -= count
            del slots[-count:]

    def _commit(self, change: Txn) -> Outcome:
        check_outcome(outcome := self._proposer.commit_as_leader([change])[0])
        return outcome

    def _delete_delivered(self, target: str) -> None:
        if rows := self._delivered.get(target):  # conditionally, because another leader may have reused a slot
            change = Txn(tuple((row.row_key, None) for row in rows), tuple((row.row_key, row.seq) for row in rows))
            self._commit(change)
            del self._delivered[target]

    # --- reports -------------------------------------------------------------------------------------

    def _check(self) -> green.Pause:
        backlogs = self._raft_node.watched(BACKLOGS)
        for target, backlog in backlogs.items():
            if (count := backlog.dropped - self._dropped.get(target, 0)) > 0 and self._raft_node.raft.is_leader:
                log.error("the backlog of the webhook %s is full: %d more events were dropped", target, count)
            self._dropped[target] = backlog.dropped
        if backlogs.keys() - self._senders.keys():
            with contextlib.suppress(errors.Unready):
                self._in_rules = self._raft_node.read(_targets_in_rules)
        return RULES_CHECK_S if backlogs else green.Idle(RULES_CHECK_S)

    def problems(self) -> list[Problem]:
        """Return what keeps events from their webhooks. Does not block."""
        texts = self._problems() if self._raft_node.raft.voters else ()
        return [Problem("degraded", text, (Advice("inspect"),)) for text in texts]

    def _problems(self) -> Iterator[str]:
        raft_node = self._raft_node
        for target, backlog in sorted(raft_node.watched(BACKLOGS).items()):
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
                elif (schedule := self._schedules.get(target)) and schedule.failures >= REPORT_AFTER:
                    yield (
                        f"{raft_node.name} cannot deliver to the webhook {target}: {schedule.reason} ({waiting}); "
                        "repair the receiver, or correct [s3] webhooks"
                    )
                if backlog.dropped_lately:
                    yield (
                        f"the backlog of the webhook {target} overflowed (events dropped: {backlog.dropped_lately:,}); "
                        "its receiver has to list the buckets to catch up"
                    )

    def refresh_metrics(self) -> None:
        """Export the state of each webhook."""
        backlogs = self._raft_node.watched(BACKLOGS)
        metrics.EVENTS_MAX_PENDING.set(self._max_backlog())
        for target in backlogs.keys() | self._senders.keys():
            backlog = backlogs.get(target, event_outbox.Backlog())
            is_lacking = self._raft_node.raft.is_leader and backlog.pending and target not in self._senders
            metrics.EVENTS_PENDING.labels(target).set(backlog.pending)
            if self._raft_node.is_complete and self._raft_node.raft.voters:  # or old drops would raise an alert
                metrics.EVENTS_DROPPED.labels(target).set(backlog.dropped)
            is_failing = target in self._schedules and self._schedules[target].failures
            metrics.WEBHOOK_FAILING.labels(target).set(bool(is_lacking or is_failing))


def _targets_in_rules(reader: LedgerReader) -> set[str]:
    return {rule.target for row in all_rows(reader, BUCKET) for rule in event_outbox.bucket_rules(row.value)}


# --- the schedule -------------------------------------------------------------------------------------
# Chooses which of a webhook's events to try next, so that a refused event holds up only those of its key.
#
# One scan goes through the queue and tries each event once. A second one starts again from the oldest event, with
# pauses, and replaces the first when it has caught up. Nothing here is durable: a new leader starts from the oldest
# event.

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


# --- sending -------------------------------------------------------------------------------------------
# Sends pages of events to one webhook, over several connections but in order for each key.

CONNECTIONS = 4
PAGE_S = 1.0
"""No request starts later than this into a page, so that a slow webhook's progress is recorded too."""


class Pending:
    """An event that waits in the ledger."""

    def __init__(self, row: Row) -> None:
        self.row = row
        self.event = QueuedEvent.parse(row.value or "")
        self.key = hash((self.event.bucket, self.event.key))
        """Events with the same one are sent in order."""


@dataclass
class Sent:
    """What became of a page."""

    delivered: list[Pending]
    reason: str = ""
    """Why an event failed, if any did."""
    is_unreachable: bool = False
    """A request got no response."""


class WebhookSender:
    """The connections to one webhook, for one greenlet at a time."""

    def __init__(self, webhook: Webhook, config: Config) -> None:
        """This reads certificates, so call it in a native thread. Raises ConfigError."""
        self.is_discarding = webhook.url == DISCARD
        self._timeout_s = config.s3.webhook_timeout
        self._clients: list[WebhookClient] = []
        if not self.is_discarding:
            context = webhook_client.tls_context(webhook.ca_file) if webhook.url.lower().startswith("https:") else None
            self._clients = [
                webhook_client.WebhookClient(webhook.url, config.token_of(webhook), context, self._timeout_s)
                for _ in range(CONNECTIONS)
            ]
            self._timeout_s += webhook_client.BODY_S  # a late body must not undo the status

    def send(self, page: Sequence[Pending], held: set[int], may_send: Callable[[], bool]) -> Sent:
        """Send the events whose keys are not `held`, while `may_send` allows it. Adds the keys that fail to `held`."""
        if self.is_discarding:
            return Sent(list(page) if may_send() else [])
        queues: dict[WebhookClient, list[Pending]] = {}
        for it in page:
            queues.setdefault(self._clients[it.key % CONNECTIONS], []).append(it)
        sent = Sent([])
        end = time.monotonic() + PAGE_S

        def send_queue(client: WebhookClient) -> None:
            for it in queues[client]:
                if it.key in held:
                    continue
                if time.monotonic() > end or not may_send():
                    return
                try:
                    with green.deadline(self._timeout_s, "the request"):
                        client.post(it.event.message(_iso_time))
                    sent.delivered.append(it)
                except (errors.Unreachable, errors.DeadlinePassed) as error:
                    held.add(it.key)
                    sent.reason = str(error)
                    if not isinstance(error, NotAccepted):
                        sent.is_unreachable = True
                        return

        green.run_all("webhook", [functools.partial(send_queue, client) for client in queues])
        return sent

    def close(self) -> None:
        """Close the connections. They open again when needed."""
        for client in self._clients:
            client.close()


def _iso_time(at_ms: int) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03d}Z"
