"""Which events a transaction adds to the ledger, and how they wait there."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs.buckets import transactions
from p2pfs.buckets.events import event_outbox, events
from p2pfs.buckets.events.event_rules import MAX_TARGETS, Rule
from p2pfs.buckets.rows import bucket_of
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.rows import Origin, RowKey, Txn
from p2pfs.ledger.storage.reserved_space import RESERVE_BYTES
from p2pfs.repair.gc_roots import rows_as_pins
from tests.unit.buckets.events.outbox_table import ALL, BUCKET, Table, delete, put, settings

PUT, DELETE = "ObjectCreated:Put", "ObjectRemoved:Delete"


@pytest.fixture
def table(tmp_path: Path) -> Iterator[Table]:
    prepare_data_dir(tmp_path)
    table = Table(tmp_path / "ledger.sqlite")
    table.commit(settings("p2pfs:sqs::t"))
    yield table
    table.close()


def test_each_change_of_a_batch_has_its_event_unless_it_is_rejected(table: Table) -> None:
    conflicting = put("a")._replace(seen=((BUCKET, 99),))
    table.commit(put("a"), put("a"), conflicting, delete("a"), delete("a"), settings(), put("a"))
    taken = table.take()
    assert [it.name for it in taken] == [PUT, PUT, DELETE]
    assert taken[0].sequencer < taken[1].sequencer < taken[2].sequencer


@pytest.mark.parametrize("rewritten", [{"coding": "4+2,pending", "replicas": 3}, {"seal": {"wrapped": "other"}}])
def test_a_rewritten_row_is_no_event(table: Table, rewritten: dict[str, Any]) -> None:
    table.commit(put("a"))
    row = table.existing(RowKey("object", "b", "a"))
    assert table.commit(put("a", **rewritten)._replace(seen=((row.row_key, row.seq),))) == [None]
    assert table.names() == [PUT]


@pytest.mark.parametrize(("versioning", "name"), [
    ("", "Delete"), ("Enabled", "DeleteMarkerCreated"), ("Suspended", "DeleteMarkerCreated"),
])
def test_expiry_has_amazons_name_or_minios(table: Table, versioning: str, name: str) -> None:
    table.commit(put("a"))
    table.take()
    table.commit(settings("p2pfs:sqs::t", versioning=versioning))
    current = table.existing(RowKey("object", "b", "a"))
    state = transactions.KeyState.of_rows(bucket_of(table.existing(BUCKET)), "a", current, lambda *_: [])
    expiry = Txn(transactions.delete(state, 5).txn.rows, origin=events.EXPIRY)
    table.commit(expiry)
    assert table.names() == [f"LifecycleExpiration:{name}"]
    table.commit(Txn(tuple((row_key, None) for row_key, _ in expiry.rows), origin=events.RESTORE), put("a"))
    table.take()
    table.commit(settings("p2pfs:sqs::t", "minio:sqs::m", types=["s3:ObjectRemoved:*"]), expiry)
    assert (table.names(), table.names("m")) == ([], [f"ObjectRemoved:{name}"])


def test_events_keep_no_content_alive(table: Table) -> None:
    table.commit(put("a", size=7, meta={"cid": "x"}), delete("a"))
    assert not list(rows_as_pins(table.all_rows(), 1)) and table.total_usage().bytes == 0


def test_the_sequencer_increases_when_the_clock_goes_back(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    table.commit(put("a"))
    first, = table.take()
    monkeypatch.setattr("time.time_ns", lambda: 10**18)
    table.commit(put("a"))
    assert table.take()[0].sequencer == first.sequencer + 1


def test_order_holds_around_the_ring_and_no_event_is_overwritten(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_outbox, "SLOTS", 4)
    table.commit(*map(put, "abc"))
    assert [it.key for it in table.take(limit=2)] == ["a", "b"]
    table.commit(*map(put, "de"))
    table.commit(Txn(((event_outbox.oldest(table, "t", 2)[1].row_key, None),)))  # d is accepted while c is refused
    table.commit(*map(put, "fg"))
    assert [it.key for it in table.take()] == ["c", "e", "f"]
    assert table.backlogs["t"].dropped == 1


def test_no_event_is_skipped_after_one_whose_slot_was_reused(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_outbox, "SLOTS", 4)
    table.commit(*map(put, "abc"))
    first, second, third = event_outbox.oldest(table, "t", 9)
    assert event_outbox.oldest(table, "t", 9, first) == [second, third]
    table.take(limit=1)
    table.commit(*map(put, "de"))
    assert event_outbox.oldest(table, "t", 2, first) == [second, third]


def test_a_full_backlog_counts_what_it_drops_across_restarts(table: Table) -> None:
    assert table.commit(*map(put, "abcde"), max_backlog=2) == [None] * 5
    with contextlib.closing(Table(table.path)) as reopened:
        backlog = reopened.backlogs["t"]
    assert (backlog.pending, backlog.dropped, backlog.dropped_lately) == (2, 3, 3)
    table.take()
    table.commit(put("f"))
    assert (table.backlogs["t"].dropped, table.backlogs["t"].dropped_lately) == (3, 0)


def test_events_leave_half_of_a_full_disks_reserve_for_deletions(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_outbox, "FULL_DISK_BACKLOG", 2)
    table.commit(*map(put, "abcdef"))
    table.take()
    for writable_bytes, keys in ((RESERVE_BYTES // 2, "abc"), (RESERVE_BYTES // 2 - 1, "def")):
        monkeypatch.setattr(table.reserve, "writable_bytes", lambda it=writable_bytes: it)
        assert table.commit(delete(*keys)) == [None]
    assert (table.backlogs["t"].pending, table.backlogs["t"].dropped) == (3, 3)


@pytest.mark.trouble
def test_the_largest_events_take_several_entries(table: Table) -> None:
    table.commit(settings(*(f"p2pfs:sqs::t{number}" for number in range(MAX_TARGETS))))
    origin = Origin("PutObject", "k" * 128, "a" * 128, "r" * 128)
    keys = [f"{number:02d}" + "\1" * 1022 for number in range(20)]
    changes = [put(key, meta={"a": '"' * 100 * number})._replace(origin=origin) for number, key in enumerate(keys * 3)]
    while changes:
        rejections = table.commit(*changes[:12])
        assert 0 < len(rejections) <= 12 and not any(rejections)
        del changes[: len(rejections)]
    assert [it.key for it in table.take("t7")] == keys * 3
    assert table.commit(delete(*keys)) == [RowKey("event")], "its writer has to split it"
    assert not table.take("t7") and table.usage("object", "b").rows == len(keys)


@pytest.mark.parametrize("rules", [7, [7], [{"id": "a"}], [Rule("a", "Queue", "b", ALL)._asdict()]])
def test_invalid_rules_do_not_stop_writes(table: Table, rules: object) -> None:
    assert table.commit(Txn(((BUCKET, json.dumps({"notifications": rules})),)), put("a")) == [None, None]
    assert not table.backlogs
