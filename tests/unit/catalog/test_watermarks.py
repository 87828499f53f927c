"""How a node learns, reports and saves its anti-entropy watermarks."""

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.catalog import watermarks
from p2pfs.catalog.catalog import SYNCED_PREFIX, Catalog
from p2pfs.catalog.pins import CLOCK_SLACK_MS
from p2pfs.catalog.verbs import PinResponse
from p2pfs.catalog.watermarks import SAVE_INDIRECT_MS, Watermarks
from p2pfs.protocol.wire import decode_body

NOW_MS = 1_800_000_000_000


@pytest.fixture
def catalog(tmp_path: Path) -> Catalog:
    return Catalog(tmp_path / "catalog.sqlite")


def open_watermarks(catalog: Catalog, now_ms: int = 2 * NOW_MS) -> Watermarks:
    def run(job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    return Watermarks(cast(Any, SimpleNamespace(catalog=catalog, run=run, now_ms=lambda: now_ms)), "me")


def test_indirect_watermarks_are_adopted_and_saved(catalog: Catalog) -> None:
    catalog.set_meta(f"{SYNCED_PREFIX}old", "5")
    marks = open_watermarks(catalog)
    marks.record_sync("a", NOW_MS, {"c": 7, "old": 4, "me": NOW_MS, "ahead": NOW_MS + CLOCK_SLACK_MS + 1}, None)
    expected = {"old": 5, "c": 7, "a": NOW_MS}
    assert marks.snapshot() == expected
    assert (marks.direct_ms("a"), marks.direct_ms("c"), marks.direct_ms("old")) == (NOW_MS, 0, 5)
    marks.record_sync("b", NOW_MS + 1, {"c": 6, "a": NOW_MS + 1}, None)
    expected |= {"b": NOW_MS + 1, "a": NOW_MS + 1}
    assert marks.snapshot() == expected
    catalog.set_meta(f"{SYNCED_PREFIX}via.c", str(SAVE_INDIRECT_MS))
    assert open_watermarks(catalog).snapshot() == expected | {"c": SAVE_INDIRECT_MS}
    marks.reset()
    assert marks.snapshot() == expected | {"c": SAVE_INDIRECT_MS}


def test_indirect_watermarks_are_saved_at_intervals(catalog: Catalog) -> None:
    marks = open_watermarks(catalog)
    for ms in (NOW_MS, NOW_MS + SAVE_INDIRECT_MS - 1):
        marks.record_sync("a", ms, {"c": ms}, None)
    assert open_watermarks(catalog).snapshot()["c"] == NOW_MS
    marks.record_sync("a", NOW_MS + SAVE_INDIRECT_MS, {"c": NOW_MS + SAVE_INDIRECT_MS}, None)
    assert open_watermarks(catalog).snapshot()["c"] == NOW_MS + SAVE_INDIRECT_MS


def test_sync_from_before_a_rebuild_is_not_recorded(catalog: Catalog) -> None:
    marks = open_watermarks(catalog)
    before, catalog.quarantined = catalog.quarantined, Path("quarantine/catalog.sqlite.1")
    marks.record_sync("a", NOW_MS, {"c": NOW_MS}, before)
    assert marks.snapshot() == open_watermarks(catalog).snapshot() == {}
    catalog.save_sync_times({f"{SYNCED_PREFIX}a": NOW_MS}, before)
    assert open_watermarks(catalog).snapshot() == {}
    marks.record_sync("a", NOW_MS, {"c": NOW_MS}, catalog.quarantined)
    assert marks.snapshot() == open_watermarks(catalog).snapshot() == {"a": NOW_MS, "c": NOW_MS}


def test_notes_read_before_a_rebuild_are_discarded(catalog: Catalog) -> None:
    catalog.set_meta(f"{SYNCED_PREFIX}a", "5")
    marks = open_watermarks(catalog)
    run, marks._replicated_catalog.run = marks._replicated_catalog.run, lambda *job: rebuild(*job)  # type: ignore[method-assign]

    def rebuild(*job: Any) -> Any:
        marks._replicated_catalog.run = run  # type: ignore[method-assign]
        result = run(*job)
        catalog.set_meta(f"{SYNCED_PREFIX}a", "0")
        catalog.quarantined = Path("quarantine/catalog.sqlite.1")
        marks.reset()  # as if by another greenlet, before this one resumes
        return result

    assert marks.direct_ms("a") == 0


def test_notes_about_thousands_of_members_are_one_write(catalog: Catalog) -> None:
    writes: list[str] = []
    catalog._db.set_trace_callback(lambda statement: writes.append(statement) if statement == "COMMIT" else None)
    open_watermarks(catalog).record_sync("a", NOW_MS, dict.fromkeys(map(str, range(1000)), NOW_MS), None)
    assert len(open_watermarks(catalog).snapshot()) == 1001
    assert len(writes) == 1


def test_number_of_watermarks_is_limited(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watermarks, "MAX_WATERMARKS", 3)
    marks = open_watermarks(catalog)
    marks.record_sync("a", NOW_MS, {f"c{number}": number + 1 for number in range(9)}, None)
    assert marks.snapshot() == {"c1": 2, "c2": 3, "a": NOW_MS}


def test_peer_watermarks_in_both_directions(catalog: Catalog) -> None:
    marks = open_watermarks(catalog)
    marks.record_sync("a", 10, {"c": 7, "o": 6}, None)
    ours, theirs = marks.for_peer("c", {"me": 3, "o": 2})
    assert ours == (0, 7, {"a": 10, "c": 7, "o": 6, "me": 7})
    assert theirs == (0, 3, {"me": 3, "o": 2, "c": 3})
    assert marks.for_peer("a", None)[1] == (10, 10, None)
    assert marks.for_peer("c", {})[1].holder_ms == 0, (
        "what we have seen of it says nothing about what it has seen of us"
    )


def test_future_watermarks_are_dropped(catalog: Catalog) -> None:
    ahead = open_watermarks(catalog)
    ahead.record_sync("a", NOW_MS + CLOCK_SLACK_MS, {"b": NOW_MS + CLOCK_SLACK_MS + 1, "c": NOW_MS}, None)
    ahead.record_sync("d", NOW_MS + CLOCK_SLACK_MS + 1, None, None)
    right = open_watermarks(catalog, NOW_MS)
    assert right.snapshot() == {"a": NOW_MS + CLOCK_SLACK_MS, "c": NOW_MS}
    assert (right.direct_ms("a"), right.direct_ms("d")) == (NOW_MS + CLOCK_SLACK_MS, 0)
    assert right.for_peer("c", {"me": 2 * NOW_MS, "o": 2 * NOW_MS, "p": 3})[1] == (0, 0, {"me": 0, "c": 0, "p": 3})
    assert not any(open_watermarks(catalog).snapshot()[id] for id in ("b", "d")), (
        "nor do they count once that time has come"
    )
    right.record_sync("d", NOW_MS, {"b": NOW_MS}, None)
    assert open_watermarks(catalog).snapshot() == {"a": NOW_MS + CLOCK_SLACK_MS, "b": NOW_MS, "c": NOW_MS, "d": NOW_MS}


def test_reported_watermarks_are_validated() -> None:
    assert decode_body(PinResponse, b'{"changed":0}').seen is None
    assert decode_body(PinResponse, b'{"seen":{"a":1}}').seen == {"a": 1}
    largest = {str(number): number for number in range(watermarks.MAX_WATERMARKS)}
    assert decode_body(PinResponse, json.dumps({"seen": largest}).encode()).seen == largest
    bad_times = [{"a": ms} for ms in (-1, 1.0, True, 10**15, "1", None)]
    for bad in ([], 3, {"a b": 1}, {"": 1}, largest | {"x": 1}, *bad_times):
        with pytest.raises(errors.ProtocolError):
            decode_body(PinResponse, json.dumps({"seen": bad}).encode())


def test_a_sync_during_which_the_clock_was_set_back_is_not_recorded(catalog: Catalog) -> None:
    open_watermarks(catalog, NOW_MS).record_sync("a", NOW_MS + CLOCK_SLACK_MS + 1, {"c": NOW_MS + CLOCK_SLACK_MS}, None)
    assert open_watermarks(catalog).snapshot() == {}


def test_after_a_drop_only_its_own_syncs_tell_a_node_what_others_have_seen(catalog: Catalog) -> None:
    open_watermarks(catalog).record_sync("gone", NOW_MS, None, None)
    open_watermarks(catalog, NOW_MS // 2).refresh()
    marks = open_watermarks(catalog)
    assert marks.for_peer("new", {"me": NOW_MS})[1].holder_ms == 0
    marks.record_sync("new", 5, None, None)
    assert marks.for_peer("new", {"me": NOW_MS})[1].holder_ms == 5


def test_a_drop_that_could_not_be_saved_is_saved_later(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_space(*args: Any) -> None:
        raise errors.NoSpace("full")

    open_watermarks(catalog).record_sync("a", NOW_MS, None, None)
    marks = open_watermarks(catalog, NOW_MS // 2)
    monkeypatch.setattr(catalog, "update_meta", no_space)
    with pytest.raises(errors.NoSpace):
        marks.refresh()
    monkeypatch.undo()
    marks.save_drops()
    assert open_watermarks(catalog).direct_ms("a") == 0


def test_a_drop_outlasts_a_rebuild_from_the_journal(catalog: Catalog, tmp_path: Path) -> None:
    open_watermarks(catalog).record_sync("a", NOW_MS, None, None)
    catalog.attach_journal(journal := tmp_path / "catalog.jsonl")
    catalog.compact_journal()
    open_watermarks(catalog, NOW_MS // 2).refresh()
    catalog.compact_journal()
    (tmp_path / "new").mkdir()
    (rebuilt := Catalog(tmp_path / "new" / "catalog.sqlite")).refill(journal)
    assert open_watermarks(rebuilt).for_peer("a", {"me": NOW_MS})[1].holder_ms == 0
