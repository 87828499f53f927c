"""Merging rows into the ledger, against the rows that S3 requests write (`buckets/transactions.py`)."""

import itertools
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from devtools.fuzz.backup import MemoryTable
from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.rows import Object, bucket_of
from p2pfs.buckets.transactions import KeyState, delete, put
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.rows import Row, RowKey, Txn
from p2pfs.restore import ledger_merge
from p2pfs.restore.ledger_merge import MergePolicy, Scope

CID = "bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq"
BUCKET, OBJECT = RowKey("bucket", "", "bkt"), RowKey("object", "bkt", "k")
FORCE = MergePolicy(True, True)
LOCKED = {"versioning": "Enabled", "lock": {"is_on": True}}


def table_with(**settings: Any) -> MemoryTable:
    table = MemoryTable()
    table.apply(Txn(((BUCKET, json.dumps({"at": 1, **settings})),)))
    return table


def version(id: int, **more: Any) -> Row:
    return Row(OBJECT, 0, json.dumps({"at": id, "id": id, "cid": CID, **more}))


def merge(table: MemoryTable, row: Row, policy: MergePolicy = MergePolicy()) -> str:  # noqa: B008
    plan = ledger_merge.plan_write(table, row, policy)
    table.apply(plan.change)
    return plan.outcome


def values(table: MemoryTable) -> dict[RowKey, str | None]:
    return {row_key: row.value for row_key, row in table.rows.items() if row_key != BUCKET}


def request(table: MemoryTable, action: str, at: int) -> None:
    """PUT, DELETE, or another state of versioning."""
    state = KeyState.of_rows(
        bucket_of(table.rows[BUCKET]), "k", table.row(OBJECT), lambda after, _: table.after(after, 1000)
    )
    if action == "put":
        table.apply(put(state, Object("k", 0, at, 0, CID)).txn)
    elif action == "delete":
        table.apply(delete(state, at).txn)
    else:
        table.apply(Txn(((BUCKET, json.dumps({"at": 1, "versioning": action})),)))


@given(st.lists(st.sampled_from(["put", "put", "delete", "Enabled", "Suspended"]), max_size=12), st.data())
def test_two_backups_merged_in_any_order_give_the_later_one(requests: list[str], data: st.DataObject) -> None:
    original, backups = table_with(versioning="Enabled"), []
    earlier = data.draw(st.integers(0, len(requests)))
    for at, action in enumerate(requests, 1):
        request(original, action, at)
        if at in (earlier, len(requests)):
            backups += [row for row_key, row in original.rows.items() if row_key != BUCKET]
    table = table_with(versioning="Enabled")
    for row in data.draw(st.permutations(backups)):
        ledger_merge.check(row)
        merge(table, row)
    assert values(table) == values(original)


@given(st.permutations([1, 2, 3, 4, 5]), st.sets(st.integers(1, 5)), st.integers(1, 5))
def test_removals_promote_the_next_version(order: list[int], markers: set[int], count: int) -> None:
    def row(id: int) -> Row:
        marker = Row(RowKey("version", "bkt", "k", -id), 0, json.dumps({"at": id, "id": id}))
        return marker if id in markers else version(id)

    table, expected = table_with(versioning="Enabled"), table_with(versioning="Enabled")
    for id in order:
        merge(table, row(id))
    for id in order[count:]:
        merge(expected, row(id))
    for id in order[:count]:
        conflict = Row(
            conflict_rows.conflict_key("h", RowKey("version", "bkt", "k", -id)), 1, conflict_rows.removal_value(1)
        )
        table.apply(ledger_merge.plan_removal(table, conflict, 1).change)
    assert values(table) == values(expected)


def test_the_removal_of_an_object_that_was_written_again_is_obsolete() -> None:
    table = table_with()
    merge(table, version(1, is_null=True))
    conflict, seq = (
        Row(conflict_rows.conflict_key("h", OBJECT), 1, conflict_rows.removal_value(1)),
        table.rows[OBJECT].seq,
    )
    assert [ledger_merge.plan_removal(table, conflict, it).outcome for it in (seq - 1, seq)] == ["unchanged", "removed"]


@pytest.mark.parametrize("lock", [
    {"hold": True}, {"mode": "GOVERNANCE", "until": 5}, {"mode": "COMPLIANCE", "until": 5},
])
def test_no_force_replaces_a_locked_version_or_weakens_its_lock(lock: dict[str, Any]) -> None:
    table = table_with(**LOCKED)
    merge(table, version(2, is_null=True, lock=lock))
    for row in (version(1, is_null=True), version(2, is_null=True), version(3, is_null=True), version(2)):
        assert merge(table, row, FORCE) == "kept"
    assert merge(table, version(2, is_null=True, lock=lock, tags={"a": "b"})) == "kept"
    assert merge(table, version(2, is_null=True, lock=lock, tags={"a": "b"}), FORCE) == "replaced"


def test_no_force_drops_the_retention_that_follows_a_hold() -> None:
    table, lock = table_with(**LOCKED), {"mode": "COMPLIANCE", "until": 5, "hold": True}
    merge(table, version(2, lock=lock | {"after_hold_days": 30}))
    for weaker in (lock, lock | {"after_hold_days": 29}):
        assert merge(table, version(2, lock=weaker), FORCE) == "kept"


def test_rows_unsupported_by_bucket_are_skipped() -> None:
    assert merge(MemoryTable(), version(1, is_null=True), FORCE) == "skipped"
    assert merge(table_with(), version(1), FORCE) == "skipped"
    assert merge(table_with(versioning="Enabled"), version(1, lock={"hold": True}), FORCE) == "skipped"
    assert merge(table_with(), Row(RowKey("novel", "bkt"), 0, "{}"), FORCE) == "skipped"


@pytest.mark.parametrize(("settings", "policy", "outcome"), [
    (LOCKED, MergePolicy(), "unchanged"), (LOCKED | {"quota": 1}, MergePolicy(), "kept"), ({}, FORCE, "kept"),
    (LOCKED | {"quota": 1}, FORCE, "replaced"), ({"versioning": "Enabled"}, FORCE, "kept"),
])
def test_settings_of_a_bucket(settings: dict[str, Any], policy: MergePolicy, outcome: str) -> None:
    assert merge(table_with(**LOCKED), Row(BUCKET, 0, json.dumps({"at": 2, **settings})), policy) == outcome


@pytest.mark.parametrize("row", [
    version(0), version(1, size="3"), version(1, cid="x"), version(1, cid=None), version(1, lock={"until": 1}),
    version(1, headers=["x"]), version(1, seal="x"),
    version(1)._replace(row_key=RowKey("version", "bkt", "k", -2)), version(1)._replace(value="{"),
    Row(RowKey("bucket", "", "../x"), 0, '{"at":1}'), Row(RowKey("key", "", "name"), 0, '{"at":1}'),
])
def test_invalid_rows(row: Row) -> None:
    with pytest.raises(errors.Malformed):
        ledger_merge.check(row)


@pytest.mark.parametrize("text", ["bkt", "s3://", "s3://B/k", "s3://bkt/\ud800"])
def test_a_mistyped_scope_does_not_mean_everything(text: str) -> None:
    with pytest.raises(errors.UsageError):
        Scope.parse(text)


@pytest.mark.parametrize("kinds", list(itertools.permutations(KEY_KINDS, 2)))
def test_an_access_key_with_other_limits_is_replaced_only_by_force(kinds: tuple[str, str]) -> None:
    current, backed_up = (Row(RowKey(kind, "", "app"), 0, json.dumps({"at": 1, "name": kind})) for kind in kinds)
    table = table_with()
    merge(table, current)
    assert (merge(table, backed_up), values(table)) == (ledger_merge.KEPT, {current.row_key: current.value})
    assert merge(table, backed_up, FORCE) == ledger_merge.REPLACED
    assert values(table) == {backed_up.row_key: backed_up.value}
