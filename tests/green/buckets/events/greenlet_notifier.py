"""The leader's delivery of events while the receiver or the ledger refuses some, or its lease ends."""

import contextlib
import json
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from devtools.harness.webhook import object_of
from p2pfs import errors, green, metrics
from p2pfs.buckets.events import event_outbox, notifier
from p2pfs.buckets.events.notifier import Notifier, prepare_senders
from p2pfs.config import load
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.rows import FULL, RowKey, Txn
from p2pfs.net.webhook_client import NotAccepted, WebhookClient
from tests.unit.buckets.events.outbox_table import Table, put, settings


class Leader:
    """Stands in for Raft, its node and the proposer. Three events of one key wait."""

    is_leader, is_complete, voters = True, True, ("me/x",)
    name, changes = "me", green.Signal()

    def __init__(self, table: Table) -> None:
        self.raft, self.ledger, self.has_lease, self.is_full = self, table, True, False
        self.posted: list[bytes] = []
        table.commit(settings("p2pfs:sqs::t"), put("a"), put("a"), put("a"))
        self.notifier = Notifier(cast(Any, self), cast(Any, self), lambda: 100)
        self._sender = prepare_senders(load(environ={"P2PFS_S3_WEBHOOKS": "t http://127.0.0.1"}))["t"]
        self.notifier.configure({"t": self._sender})

    def deliver(self) -> tuple[int, int]:
        """Deliver a page, and return the number of events that were ever posted and that still wait."""
        self.notifier._deliver_page("t", self._sender)
        return len(self.posted), self.ledger.backlogs["t"].pending

    def watched(self, summary):
        return self.ledger.summary(summary)

    def read_index(self, now_s: float = 0.0) -> int | None:
        return 1 if self.has_lease else None

    def has_applied(self, seq: int) -> bool:
        return True

    def read[T](self, query: Callable[[Table], T]) -> T:
        return query(self.ledger)

    def commit_as_leader(self, changes: list[Txn]) -> list[RowKey | int]:
        return [RowKey(FULL)] if self.is_full else [it or 1 for it in self.ledger.commit(*changes)]


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Leader]:
    prepare_data_dir(tmp_path)
    monkeypatch.setattr("p2pfs.buckets.events.notifier.PAGE_S", 600.0)
    with contextlib.closing(Table(tmp_path / "ledger.sqlite")) as table:
        leader = Leader(table)
        monkeypatch.setattr(WebhookClient, "post", leader.posted.append)
        yield leader


def test_events_that_cannot_be_deleted_are_not_sent_again(leader: Leader) -> None:
    leader.is_full = True
    assert leader.deliver() == leader.deliver() == (3, 3)
    leader.is_full = False
    assert leader.deliver() == (3, 0)


def test_sending_stops_with_the_lease(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    def post(client: WebhookClient, body: bytes) -> None:
        leader.posted.append(body)
        leader.has_lease = False

    monkeypatch.setattr(WebhookClient, "post", post)
    assert leader.deliver() == (1, 2)


def test_a_replica_that_is_fetched_again_does_not_look_like_new_drops(leader: Leader) -> None:
    leader.ledger.commit(put("a"), max_backlog=1)
    leader.notifier.refresh_metrics()
    leader.is_complete, leader.watched = False, lambda summary: {}
    leader.notifier.refresh_metrics()
    assert metrics.EVENTS_DROPPED.labels("t").value == 1


@pytest.mark.parametrize("url", ["http://127.0.0.1", "discard"])
def test_a_webhook_that_a_reload_replaced_gets_nothing(leader: Leader, url: str) -> None:
    old = prepare_senders(load(environ={"P2PFS_S3_WEBHOOKS": f"t {url}"}))["t"]
    leader.notifier._deliver_page("t", old)
    assert (leader.posted, leader.ledger.backlogs["t"].pending) == ([], 3)


class Receiver:
    """Refuses the keys in `refused`, on a virtual clock, with pages of four events."""

    def __init__(self, leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
        self.leader, self.now_s, self.requests = leader, 1.0, 0
        self.refused: dict[str, type[errors.Unreachable]] = {}
        self.accepted: dict[str, list[int]] = {}
        """The sizes in each key's events."""
        leader.ledger.take()
        monkeypatch.setattr(WebhookClient, "post", lambda client, body: self._post(body))
        monkeypatch.setattr(notifier, "since_boot_s", lambda: self.now_s)
        monkeypatch.setattr(notifier, "PAGE", 4)

    def _post(self, body: bytes) -> None:
        self.requests += 1
        obj = object_of(json.loads(body))
        if obj["key"] in self.refused:
            raise self.refused[obj["key"]]("status 500")
        self.accepted.setdefault(obj["key"], []).append(obj["size"])

    def run(self, rounds: int, step_s: float = 0.0) -> None:
        for _ in range(rounds):
            self.leader.deliver()
            self.now_s += step_s


@pytest.fixture
def receiver(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> Receiver:
    return Receiver(leader, monkeypatch)


def test_refused_events_hold_up_only_their_own_keys(leader: Leader, receiver: Receiver) -> None:
    receiver.refused = {f"bad{number}": NotAccepted for number in range(9)}
    leader.ledger.commit(*(put(key, size=size) for size in (1, 2, 3) for key in receiver.refused), put("good", size=1))
    receiver.run(20)
    assert (receiver.accepted, receiver.requests) == ({"good": [1]}, 10), "one request for each key, and no pause"
    receiver.run(10, 10.0)
    leader.ledger.commit(put("good", size=2))
    receiver.run(2)
    assert receiver.accepted == {"good": [1, 2]} and leader.ledger.backlogs["t"].pending == 27
    assert "status 500 (events waiting: 27)" in leader.notifier.problems()[0].text
    receiver.refused.clear()
    receiver.run(40, 10.0)
    assert [receiver.accepted[f"bad{number}"] for number in range(9)] == [[1, 2, 3]] * 9
    leader.notifier.refresh_metrics()
    assert metrics.WEBHOOK_FAILING.labels("t").value == 0


def test_receiver_that_is_down_gets_few_requests(leader: Leader, receiver: Receiver) -> None:
    receiver.refused = {str(number): errors.Unreachable for number in range(200)}
    leader.ledger.commit(*map(put, receiver.refused))
    receiver.run(100, 0.1)
    assert receiver.requests <= 2 * 6 * 4, "two scans with six growing pauses, on four connections"


@pytest.mark.trouble
@pytest.mark.parametrize("seed", range(2))
def test_order_holds_and_nothing_is_lost_while_the_ring_wraps_around_a_refused_event(
    leader: Leader, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(event_outbox, "SLOTS", 64)
    monkeypatch.setattr(event_outbox, "MAX_BODY_BYTES", 3000)
    rng, written = random.Random(seed), dict[str, list[int]]()
    for size in range(1, 150):
        key = "stuck" if size % 25 == 1 else rng.choice("abcdef")
        written.setdefault(key, []).append(size)
        leader.ledger.commit(put(key, size=size))
        receiver.refused = {it: rng.choice([NotAccepted, errors.Unreachable]) for it in ("stuck", rng.choice("abc"))}
        if rng.random() < 0.05:
            leader.notifier._schedules.clear()  # a new leader
        receiver.run(rng.randrange(4), 10.0)
    receiver.refused = {}
    receiver.run(40, 10.0)
    assert receiver.accepted == written
