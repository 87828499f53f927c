"""Tests the pure rules of mirrors."""

import json
import math
import random

import pytest

from p2pfs import errors
from p2pfs.buckets.lifecycle import active_rules
from p2pfs.buckets.mirror_write_guard import MIRROR_ORIGIN, claim_key, violated_claim
from p2pfs.ledger.rows import Row, RowKey, Txn, value_of
from p2pfs.mirror import point_in_time
from p2pfs.mirror.mass_deletion import WINDOW_MS, LossWindow, keeps_content, windows_after_round
from p2pfs.mirror.records import EVERYWHERE, Checkpoint, Mirror
from p2pfs.mirror.source_rows import checked

MIRROR = Mirror("retained-x", "host:1", "", 1, 1, 1)
KEY = RowKey("object", "docs", "key")
FIELDS = {"at": 1, "id": 5, "cid": "bafkqaaa", "size": 1}


def row(row_key: RowKey = KEY, seq: int = 0, **fields) -> Row:
    return Row(row_key, seq, json.dumps(FIELDS | fields, separators=(",", ":")))


@pytest.mark.parametrize("seed", range(20))
def test_every_checkpoint_can_be_reconstructed(seed: int) -> None:
    rng, current, retained, states = random.Random(seed), {}, {}, []
    for seq in range(60):
        row_key, epoch = KEY._replace(kind="version", version=rng.randrange(3)), len(states)
        if old := current.pop(row_key, None):
            retained_key, value = point_in_time.retain(MIRROR, old, epoch)
            retained[retained_key] = Row(retained_key, old.seq, value)
        if rng.random() < 0.7:
            current[row_key] = row(row_key, seq, arrived=epoch, size=seq)
        if rng.random() < 0.3:
            states.append(sorted(current.values()))
    assert [sorted(point_in_time.as_of(it, current.values(), retained.values())) for it in range(len(states))] == states


@pytest.mark.parametrize(("gaps", "kept"), [
    (["", "", "a"], [0]),
    (["a", "a", "", ""], [0, 2]),
    (["a", "a", "a"], [0]),
    (["ab", "ab", "ac", "a", "bc", "c", "", ""], [0, 2, 4, 6]),
    ([EVERYWHERE, EVERYWHERE, "a", EVERYWHERE, "a", "b", "a"], [0, 2, 5]),
])
def test_the_last_complete_state_of_each_group_outlasts_the_retention(gaps, kept) -> None:
    overdue = [Checkpoint(number, 0, 0, tuple(it)) for number, it in enumerate(gaps)]
    assert [it.epoch for it in point_in_time.still_needed(overdue)] == kept


def test_changes_are_those_between_states() -> None:
    lives = ("a", 1, 3), ("a", 3, 4), ("passing", 4, 4), ("a", 4, 5), ("b", 5, 6), ("", 8, 9), ("b", 9, math.inf)
    spans = [point_in_time.Span(row(), {"acl": acl}, start, end) for acl, start, end in lives]
    assert point_in_time.changes(spans, lambda it: it["acl"]) == [1, 5, 6, 9]


@pytest.mark.parametrize("rule", [
    1, None, {"filtered": 1}, {"expire_at": "soon"}, {"expire_days": 1, "tags": []}, {"old_days": 1, "size_above": ""},
])
def test_a_rule_of_the_wrong_shape_is_inactive(rule) -> None:
    assert not active_rules([{"prefix": "", "is_enabled": True} | rule if isinstance(rule, dict) else rule])


def test_half_copied_versions_are_arranged() -> None:
    def version(id: int, **fields) -> Row:
        return row(KEY._replace(kind="version", version=-id), id=id, **fields)

    def arranged(*rows: Row):
        return [(it.row_key.kind, value_of(it)["id"], "is_null" in value_of(it)) for it in point_in_time.arranged(rows)]

    others = version(5), version(7, is_null=True), version(3, is_null=True)
    assert arranged(*others) == [("object", 7, True), ("version", 5, False), ("version", 3, False)]
    assert arranged(*others, row()) == [("object", 5, False), ("version", 3, True)]


@pytest.mark.parametrize("fields", [
    {"at": 0}, {"at": 2**60}, {"size": 2**62}, {"cid": "x"}, {"etag": 1}, {"etag": "\0"}, {"meta": {"a": []}},
    {"parts": [[1, 2**40]]}, {"parts": [[1]]}, {"seal": {"size": "1"}}, {"meta": {"a": "x" * 16200}},
    {"lock": {"mode": "COMPLIANCE", "until": 2**62}},
])
def test_invalid_rows_are_refused(fields) -> None:
    with pytest.raises(errors.Malformed):
        checked(row(**fields))


def test_the_source_sets_no_local_field() -> None:
    assert checked(row(arrived=1, since=1, was=[0, 1], replicas=999, coding="x")) == row()


def test_a_quarter_of_the_older_rows_is_a_mass_deletion() -> None:
    window, old = LossWindow(0, 7, 100, 100), FIELDS | {"arrived": 7}
    assert window.after_loss(old | {"arrived": 8}) == window != window.after_loss(old | {"arrived": 8, "since": 7})
    assert keeps_content(old, old | {"tags": {}}) and not keeps_content(old, old | {"seal": {"master": "theirs"}})
    for _ in range(24):
        window, _ = windows_after_round((window.after_loss(old),), 1, 9, 9000, 9000)  # junk dilutes nothing
    assert not window.is_massive and window.after_loss(old).is_massive
    assert windows_after_round((window,), WINDOW_MS, 9, 76, 76) == (LossWindow(WINDOW_MS, 9, 76, 76),)


def test_only_the_mirror_changes_what_clients_see() -> None:
    current = {claim_key("docs"): "{}", KEY: row().value}.get
    assert not violated_claim(Txn(((KEY, row(replicas=2).value),)), current)
    for value in (None, row(tags={"a": "b"}).value):
        assert violated_claim(Txn(((KEY, value),)), current) == claim_key("docs")
        assert not violated_claim(Txn(((KEY, value),), origin=MIRROR_ORIGIN), current)
