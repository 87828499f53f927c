"""The leader's delivery of events while its ledger refuses changes, or its lease ends."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar, cast

import pytest

from p2pfs import metrics
from p2pfs.config import load
from p2pfs.core.meta.ledger import FULL, RowKey, Txn
from p2pfs.net.webhook_client import WebhookClient
from p2pfs.node.buckets.notifier import Notifier, prepare_senders
from p2pfs.store.datadir import prepare_data_dir
from tests.unit.store.meta.test_event_outbox import Table, put, settings

T = TypeVar("T")


class Leader:
    """Stands in for Raft, its node and the proposer. Three events of one key wait."""

    is_leader, is_complete, voters = True, True, ("me/x",)

    def __init__(self, table: Table) -> None:
        self.raft, self.ledger, self.has_lease, self.is_full = self, table, True, False
        self.posted: list[bytes] = []
        table.commit(settings("p2pfs:sqs::t"), put("a"), put("a"), put("a"))
        self.notifier = Notifier(cast(Any, self), cast(Any, self))
        self._sender = prepare_senders(load(environ={"P2PFS_S3_WEBHOOKS": "t http://127.0.0.1"}))["t"]
        self.notifier.configure({"t": self._sender}, 100)

    def deliver(self) -> tuple[int, int]:
        """Deliver a page, and return the number of events that were ever posted and that still wait."""
        self.notifier._deliver_page("t", self._sender)
        return len(self.posted), self.ledger.backlogs["t"].pending

    def read_index(self, now_s: float = 0.0) -> int | None:
        return 1 if self.has_lease else None

    def has_applied(self, seq: int) -> bool:
        return True

    def read(self, query: Callable[[Table], T]) -> T:
        return query(self.ledger)

    def commit_as_leader(self, changes: list[Txn]) -> list[RowKey | None]:
        return [RowKey(FULL)] if self.is_full else self.ledger.commit(*changes)


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Leader]:
    prepare_data_dir(tmp_path)
    monkeypatch.setattr("p2pfs.node.buckets.webhook_sender.PAGE_S", 600.0)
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
    leader.is_complete, leader.ledger.backlogs = False, {}
    leader.notifier.refresh_metrics()
    assert metrics.EVENTS_DROPPED.labels("t").value == 1


@pytest.mark.parametrize("url", ["http://127.0.0.1", "discard"])
def test_a_webhook_that_a_reload_replaced_gets_nothing(leader: Leader, url: str) -> None:
    old = prepare_senders(load(environ={"P2PFS_S3_WEBHOOKS": f"t {url}"}))["t"]
    leader.notifier._deliver_page("t", old)
    assert (leader.posted, leader.ledger.backlogs["t"].pending) == ([], 3)
