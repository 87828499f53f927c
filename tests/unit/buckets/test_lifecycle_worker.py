"""Lifecycle rules remove expired objects, versions and uploads, and nothing else."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.events.event_outbox import BACKLOGS
from p2pfs.buckets.events.event_rules import Rule
from p2pfs.buckets.lifecycle import DAY_MS, pack
from p2pfs.buckets.lifecycle_worker import LifecycleWorker
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.raft.log import AppliedState, LogEntry
from p2pfs.ledger.rows import ABSENT, EXISTS, Row, RowKey, Txn
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command
from p2pfs.node.ledger_rules import ledger_rules

NOW = 1000 * DAY_MS
RULE = {"id": "r", "prefix": "tmp/", "is_enabled": True, "expire_days": 30, "abort_days": 2}


class FakeRaftNode:
    """Stands in for both the Raft node and the proposer, and applies changes immediately."""

    def __init__(self, path: Path) -> None:
        prepare_data_dir(path.parent)
        self.now_ms: int | None = NOW
        self.max_backlog, self.changes = 600, None
        self.ledger = RaftStorage(path)
        self.worker = LifecycleWorker(
            cast(Any, self), cast(Any, self), lambda: 0.0, lambda: self.now_ms, lambda: self.max_backlog, lambda: NOW
        )

    def watched(self, summary):
        return self.ledger.summary(summary)

    def read[T](self, query: Callable[[RaftStorage], T]) -> T:
        return query(self.ledger)

    @property
    def complete_up_to(self) -> int:
        return self.ledger.applied.seq

    def run(self, job, *args):
        return job(*args)

    def refresh(self) -> None:
        pass

    def commit(self, commit: Txn) -> int | RowKey:
        seq = self.ledger.applied.seq + 1
        rows, failed_keys = self.ledger.decide([commit], seq, ledger_rules(lambda: self.max_backlog))
        if failed_keys[0] is not None:
            return failed_keys[0]
        self.ledger.apply([LogEntry(seq, 1, encode_command(rows))], AppliedState(seq, 1, ("me/x",)))
        return seq

    def put(self, kind: str, key: str, days: int, version: int = 0, **value: Any) -> None:
        """Write a row that is `days` old."""
        at = NOW - days * DAY_MS
        text = json.dumps({"at": at, "id": at * 1000, "cid": f"{kind}{key}", **value})
        self.commit(Txn(((RowKey(kind, "" if kind == "bucket" else "b", key, version), text),)))

    def keys(self, kind: str) -> list[str]:
        return [row.row_key.key for row in self.ledger.after(RowKey(kind, "b", "", -(2**63)), 99)]

    def versions(self) -> list[Row]:
        return self.ledger.after(RowKey("version", "b", "", -(2**63)), 99)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[FakeRaftNode]:
    site = FakeRaftNode(tmp_path / "ledger.sqlite")
    yield site
    site.ledger.close()


def test_objects_expire_by_prefix_and_age(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for key, days in (("tmp/old", 31), ("tmp/new", 29), ("kept/old", 31), ("tmp", 31)):
        site.put("object", key, days)
    assert site.worker.expire() == 1
    assert site.keys("object") == ["kept/old", "tmp", "tmp/new"]
    assert site.worker.expire() == 0


def test_a_row_without_a_time_does_not_expire(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    site.commit(Txn(((RowKey("object", "b", "tmp/undated"), '{"id":1,"cid":"x"}'),)))
    with pytest.raises(errors.Corrupt, match="undated has no time"):
        site.worker.expire()
    assert site.keys("object") == ["tmp/undated"]


def test_expiry_is_reported_as_such(site: FakeRaftNode) -> None:
    rule = Rule("n", "Queue", "arn:p2pfs:sqs::hook:webhook", ["s3:LifecycleExpiration:Delete"])
    site.put("bucket", "b", 99, lifecycle=[RULE], notifications=[rule._asdict()])
    site.put("object", "tmp/old", 31)
    site.worker.expire()
    assert site.watched(BACKLOGS)["hook"].pending == 1


def test_a_rule_that_is_disabled_does_nothing(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[{**RULE, "is_enabled": False}])
    site.put("object", "tmp/old", 31)
    assert site.worker.expire() == 0


def test_expiry_adds_delete_marker_in_versioned_bucket(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE], versioning="Enabled")
    site.put("object", "tmp/old", 31)
    assert site.worker.expire() == 1
    marker, old = site.versions()
    assert "cid" not in json.loads(marker.value or ""), "the newest says that it was removed"
    assert json.loads(old.value or "")["cid"] == "objecttmp/old"
    assert site.worker.expire() == 0


def test_expiry_by_date(site: FakeRaftNode) -> None:
    site.put("object", "tmp/new", 1)
    for at, left in ((NOW + DAY_MS, ["tmp/new"]), (NOW, [])):
        site.put("bucket", "b", 99, lifecycle=[{"id": "r", "prefix": "tmp/", "is_enabled": True, "expire_at": at}])
        site.worker.expire()
        assert site.keys("object") == left


@pytest.mark.parametrize(("kept", "left"), [(0, [10]), (1, [10, 40]), (9, [10, 40, 50, 60])])
def test_noncurrent_versions_expire(site: FakeRaftNode, kept: int, left: list[int]) -> None:
    rule = {"id": "r", "prefix": "tmp/", "is_enabled": True, "old_days": 30, "old_kept": kept}
    site.put("bucket", "b", 99, lifecycle=[rule], versioning="Enabled")
    site.put("object", "tmp/a", 5)
    for days in (10, 40, 50, 60):  # the 40-day version became noncurrent 10 days ago, and so on
        site.put("version", "tmp/a", days, -(NOW - days * DAY_MS))
        site.put("version", "kept", days, -(NOW - days * DAY_MS))
    site.worker.expire()
    ages = [-(row.row_key.version + NOW) // -DAY_MS for row in site.versions() if row.row_key.key == "tmp/a"]
    assert ages == sorted({*left, 40})
    assert site.keys("version").count("kept") == 4


def test_locked_versions_stay(site: FakeRaftNode) -> None:
    rule = {"id": "r", "prefix": "", "is_enabled": True, "old_days": 1}
    site.put("bucket", "b", 99, lifecycle=[rule], versioning="Enabled")
    site.put("object", "a", 5)
    site.put("version", "a", 9, -2, lock={"mode": "GOVERNANCE", "until": NOW + 1})
    site.put("version", "a", 10, -1)
    assert site.worker.expire() == 1
    assert [row.row_key.version for row in site.versions()] == [-2]


def test_expired_delete_markers_are_removed(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[{"id": "r", "prefix": "", "is_enabled": True, "expire_marks": True}])
    for key in ("alone", "hides", "hidden"):
        site.commit(Txn(((RowKey("version", "b", key, -9), json.dumps({"at": 1, "id": 9})),)))
    site.put("version", "hides", 9, -1)
    site.put("object", "hidden", 1)
    assert site.worker.expire() == 1
    assert site.keys("version") == ["hidden", "hides", "hides"]


def test_incomplete_uploads_are_aborted_with_their_parts(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for number, (key, days) in enumerate((("tmp/a", 3), ("tmp/b", 1), ("c", 6), ("d", 8)), 1):
        site.put("upload", key, days, number)
        site.put("part", f"{number:014x}", days, 1)
    site.put("part", f"{9:014x}", 0, 1)  # belongs to an upload that is just starting
    site.worker.expire()
    assert site.keys("upload") == ["c", "tmp/b"], "the bucket's rule, or else a week"
    assert site.keys("part") == [f"{number:014x}" for number in (2, 3, 9)]


def test_rule_scans_only_its_prefix(site: FakeRaftNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.buckets.lifecycle_worker.PAGE", 1)
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for key in ("a", "tmp/", "tmp/old", "u", "v"):
        site.put("object", key, 31)
    pages: list[list[Row]] = []
    monkeypatch.setattr(site, "read", lambda query: pages.append(query(site.ledger)) or pages[-1])
    assert site.worker.expire() == 2
    read = [row for page in pages if isinstance(page, list) for row in page]
    assert [row.row_key.key for row in read if row.row_key.kind == "object"] == ["tmp/", "tmp/old"]


def test_days_end_at_midnight_utc(site: FakeRaftNode) -> None:
    """Amazon's example: written on the 15th at 10:30, with 3 days, it is due on the 19th at 00:00."""
    rule = {"id": "r", "prefix": "", "is_enabled": True, "expire_days": 3, "old_days": 3, "abort_days": 3}
    site.put("bucket", "b", 99, lifecycle=[rule])
    for kind, version in (("object", 0), ("version", -1), ("upload", 1)):
        site.put(kind, "a", 0, version, at=NOW + 37_800_000)
    site.put("object", "b", 0, at=NOW + 9 * DAY_MS)
    site.put("version", "b", 0, -2, at=NOW + 37_800_000)
    site.put("version", "b", 9, -1)
    site.now_ms = NOW + 4 * DAY_MS - 1
    assert site.worker.expire() == 0
    site.now_ms += 1
    assert site.worker.expire() == 3
    assert (site.keys("object"), site.keys("upload"), site.keys("version")) == (["b"], [], ["a", "b"])


def test_nothing_expires_without_a_confirmed_time(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for kind in ("object", "upload", "part"):
        site.put(kind, "tmp/old", 99)
    site.now_ms = None
    assert site.worker.expire() == 0


def leave_uploads(site: FakeRaftNode) -> None:
    for number in (1, 2, 3):
        site.put("upload", "a", 0, number)
        site.put("part", f"{number:014x}", 0, 1)


def test_uploads_of_a_bucket_that_is_gone_are_removed_and_nothing_else(site: FakeRaftNode) -> None:
    leave_uploads(site)
    for kind in ("conflict:upload", "conflict:part", "incident"):
        site.put(kind, "a", 99)
    site.now_ms = None
    assert site.worker.expire() == 6
    assert [kind for kind, _ in site.ledger.usage_by_bucket()] == ["conflict:part", "conflict:upload", "incident"]


def test_uploads_stay_where_only_the_row_of_the_bucket_is_lost(site: FakeRaftNode) -> None:
    leave_uploads(site)
    site.put("object", "a", 0)
    assert site.worker.expire() == 0


def test_uploads_go_with_their_bucket_and_are_not_inherited(
    site: FakeRaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphaned_uploads, "PAGE", 2)
    row_key, parts = RowKey("bucket", "", "b"), (cast(Any, site), cast(Any, site))
    create, delete = Txn(((row_key, "{}"),), ((row_key, ABSENT),)), Txn(((row_key, None),), ((row_key, EXISTS),))
    leave_uploads(site)
    assert isinstance(orphaned_uploads.apply(*parts, create), int)
    assert list(site.ledger.usage_by_bucket()) == [("bucket", "")]
    leave_uploads(site)
    assert orphaned_uploads.apply(*parts, create) == row_key
    assert orphaned_uploads.remove_orphans(*parts, "b") == 0
    assert isinstance(orphaned_uploads.apply(*parts, delete), int)
    assert not site.ledger.usage_by_bucket()


FILTERED = pack({
    "id": "r", "prefix": "", "is_enabled": True, "expire_days": 1, "old_days": 1, "tags": {"a": "b", "c": ""},
    "size_above": 10, "size_below": 20,
})
MATCH: dict[str, Any] = {"size": 11, "tags": {"a": "b", "c": "", "other": "x"}}


@pytest.mark.parametrize("kind", ["object", "version"])
def test_filters_by_tag_and_size(site: FakeRaftNode, kind: str) -> None:
    site.put("bucket", "b", 99, lifecycle=[FILTERED])
    kept: dict[str, dict[str, Any]] = {
        "10": {"size": 10}, "20": {"size": 20}, "one tag": {"tags": {"a": "b"}},
        "sealed": {"seal": {"size": 5}}, "value": {"tags": {"a": "B", "c": ""}},
    }
    for key, changes in (kept | {"match": {}, "sealed match": {"size": 99, "seal": {"size": 19}}}).items():
        site.put("object", key, 5)
        site.put(kind, key, 9, -1 if kind == "version" else 0, **MATCH | changes)
    assert site.worker.expire() == 2
    assert site.keys(kind) == list(kept)


@pytest.mark.parametrize("kind", ["object", "version"])
def test_tag_removed_after_the_scan_saves_the_object(
    site: FakeRaftNode, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    version = -1 if kind == "version" else 0
    site.put("bucket", "b", 99, lifecycle=[FILTERED])
    site.put("object", "a", 5)
    site.put(kind, "a", 9, version, **MATCH)

    def untag_first(change: Txn) -> int | RowKey:
        monkeypatch.undo()
        site.put(kind, "a", 9, version, size=11)
        return site.commit(change)

    monkeypatch.setattr(site, "commit", untag_first)
    site.worker.expire()
    assert site.keys(kind) == ["a"] and site.commit is not untag_first


def test_rule_of_a_later_version_deletes_nothing(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE | {"owner": "x"}])
    site.put("object", "tmp/old", 31)
    assert site.worker.expire() == 0


def put_versions(site: FakeRaftNode, key: str, *cids: str, days: int = 0) -> None:
    """Write noncurrent versions, newest first. An empty CID is a delete marker."""
    for number, cid in enumerate(cids):
        site.put("version", key, days, number - 9, cid=cid)


SURPLUS = {"id": "r", "prefix": "", "is_enabled": True, "old_kept": 2}


def test_versions_beyond_the_newest_go_at_once(site: FakeRaftNode) -> None:
    site.put("bucket", "b", 99, lifecycle=[pack(SURPLUS)], versioning="Enabled")
    site.put("object", "a", 0)
    put_versions(site, "a", "4", "3", "2", "1")
    site.put("version", "a", 0, -1, cid="locked", lock={"hold": True})
    put_versions(site, "deleted", "", "3", "2", "1")
    assert site.worker.expire() == 3
    assert [json.loads(row.value or "")["cid"] for row in site.versions()] == ["4", "3", "locked", "", "3", "2"]


@pytest.mark.parametrize(("cids", "deleted", "left"), [
    (("3", "2", "1"), RowKey("version", "b", "a", -8), 2), (("", "2", "1"), RowKey("object", "b", "a"), 3),
])
def test_version_stays_if_a_newer_one_is_deleted_after_the_scan(
    site: FakeRaftNode, monkeypatch: pytest.MonkeyPatch, cids: tuple[str, ...], deleted: RowKey, left: int
) -> None:
    site.put("bucket", "b", 99, lifecycle=[pack(SURPLUS)], versioning="Enabled")
    site.put("object", "a", 0)
    put_versions(site, "a", *cids)

    def delete_first(change: Txn) -> int | RowKey:
        monkeypatch.undo()
        site.commit(Txn(((deleted, None),)))
        return site.commit(change)

    monkeypatch.setattr(site, "commit", delete_first)
    site.worker.expire()
    assert len(site.versions()) == left


@pytest.mark.parametrize(("fields", "count"), [
    ({}, 1), ({"size_below": 9}, 0), ({"expire_marks": False}, 0),
])
def test_days_remove_lone_delete_markers_of_that_age(site: FakeRaftNode, fields: dict[str, Any], count: int) -> None:
    site.put("bucket", "b", 99, lifecycle=[pack(RULE | fields)], versioning="Enabled")
    put_versions(site, "tmp/alone", "", days=31)
    put_versions(site, "tmp/hides", "", "1", days=31)
    put_versions(site, "tmp/young", "", days=30)
    put_versions(site, "z", "", days=31)
    assert site.worker.expire() == count
    assert site.keys("version") == ["tmp/alone", "tmp/hides", "tmp/hides", "tmp/young", "z"][count:]


@pytest.mark.parametrize("stored", [
    SURPLUS | {"expire_days": 30}, SURPLUS | {"old_days": None, "old_kept": 0}, SURPLUS | {"old_days": -1},
    SURPLUS | {"old_days": None, "old_kept": -1}, RULE | {"expire_days": None}, RULE | {"expire_days": -30},
    {"id": "r", "prefix": "", "is_enabled": True, "expire_marks": None},
])
def test_older_or_damaged_rule_deletes_no_more_than_before(site: FakeRaftNode, stored: dict[str, Any]) -> None:
    site.put("bucket", "b", 99, lifecycle=[stored], versioning="Enabled")
    site.put("object", "tmp/a", 0)
    put_versions(site, "tmp/a", "3", "2", "1", days=31)
    put_versions(site, "tmp/alone", "", days=31)
    assert site.worker.expire() == 0


def put_many(site, count, days):
    value = json.dumps({"at": NOW - days * DAY_MS, "id": 1, "cid": "x"})
    site.commit(Txn(tuple((RowKey("object", "b", f"tmp/{number:04}"), value) for number in range(count))))


@pytest.mark.parametrize("versioning", ["", "Enabled"])
def test_many_objects_expire_in_few_commits_except_one_that_is_written_meanwhile(site, monkeypatch, versioning):
    def overwrite_first(change):
        monkeypatch.undo()
        site.put("object", "tmp/0007", 0)
        return site.commit(change)

    site.put("bucket", "b", 99, lifecycle=[RULE], versioning=versioning)
    put_many(site, 1000, 31)
    monkeypatch.setattr(site, "commit", overwrite_first)
    assert site.worker.expire() == 999
    assert site.keys("object") == ["tmp/0007"] and site.ledger.applied.seq < 20


def test_later_passes_of_a_day_read_only_what_has_changed(site, monkeypatch):
    def rows_read(day):
        results.clear()
        site.worker._continue(day)
        return sum(len(it) for it in results if isinstance(it, list))

    results, rules = [], [RULE, pack(SURPLUS | {"expire_marks": True})]
    site.put("bucket", "b", 99, lifecycle=rules, versioning="Enabled")
    put_many(site, 300, 1)
    put_versions(site, "hidden", "", "1")
    monkeypatch.setattr(site, "read", lambda query: results.append(query(site.ledger)) or results[-1])
    assert rows_read(1000) > 300
    site.put("object", "tmp/", 31)
    site.put("object", "busy", 0)
    put_versions(site, "busy", "3", "2", "1")
    site.commit(Txn(((RowKey("version", "b", "hidden", -8), None),)))
    assert rows_read(1000) < 30
    assert site.keys("version") == ["busy", "busy", "tmp/", "tmp/"]
    assert rows_read(1001) > 300
    site.put("bucket", "b", 99, lifecycle=[RULE])
    assert rows_read(1001) > 300


def rules(site, *actions):
    packed = [pack({"id": "r", "prefix": "", "is_enabled": True} | it) for it in actions]
    site.put("bucket", "b", 99, lifecycle=packed, versioning="Enabled")


def run(site):
    site.worker._continue(site.now_ms // DAY_MS)


def record(site, name):
    results, call = [], getattr(site, name)
    setattr(site, name, lambda it: results.append(call(it)) or results[-1])
    return results


@pytest.mark.parametrize("case", ["hold", "tag", "pushed_out", "lone_marker"])
def test_what_becomes_due_during_the_day_goes_within_minutes(site, case):
    rules(site, {
        "tag": {"old_days": 1, "tags": {"x": "y"}}, "pushed_out": {"old_days": 1, "old_kept": 1},
        "lone_marker": {"expire_days": 1},
    }.get(case, {"old_days": 1}))
    lock = {"hold": True} if case == "hold" else {}
    site.put("version", "k", 30, -9, cid="")
    site.put("version", "k", 40, -8, lock=lock)
    run(site)
    assert len(site.versions()) == 2
    if case in ("hold", "tag"):
        site.put("version", "k", 40, -8, tags={"x": "y"})
    elif case == "pushed_out":
        site.put("object", "k", 0)
    elif case == "lone_marker":
        site.commit(Txn(((RowKey("version", "b", "k", -8), None),)))
    site.now_ms += 3600_000
    run(site)
    assert site.worker.expire() == 0, "only a full pass finds it"


def test_a_busy_key_is_not_read_again_for_each_page_of_changes(site):
    rules(site, {"expire_marks": True})
    site.put("object", "k", 0)
    run(site)
    for first in range(1, 5000, 100):
        site.commit(Txn(tuple(
            (RowKey("version", "b", "k", -id), json.dumps({"at": NOW, "id": id, "cid": "x"}))
            for id in range(first, first + 100)
        )))
    reads = record(site, "read")
    run(site)
    count = sum(len(it) for it in reads if isinstance(it, list))
    assert count < 15_000


def test_changed_keys_are_read_in_batches(site):
    rules(site, {"expire_marks": True, "old_kept": 2})
    run(site)
    put_many(site, 500, 0)
    value = json.dumps({"at": NOW, "id": 1, "cid": "x"})
    site.commit(Txn(tuple((RowKey("version", "b", f"tmp/{it:04}", -1), value) for it in range(500))))
    reads = record(site, "read")
    site.worker.expire()
    full = len(reads)
    run(site)
    followed = len(reads) - full
    assert followed < 10 * full


def test_a_changed_bucket_ends_its_pass(site):
    site.put("bucket", "b", 99, lifecycle=[RULE])
    put_many(site, 500, 31)
    commits = record(site, "commit")
    commit = site.commit

    def change_first(change):
        site.commit = commit
        site.put("bucket", "b", 99)
        return commit(change)

    site.commit = change_first
    assert site.worker.expire() == 0
    assert len(commits) < 20


def test_overlapping_rules_do_not_delete_twice(site):
    site.put("bucket", "b", 99, lifecycle=[RULE, RULE | {"prefix": ""}])
    run(site)
    put_many(site, 500, 31)
    commits = record(site, "commit")
    run(site)
    assert len(commits) < 20


def test_a_pass_over_midnight_does_not_shorten_noncurrent_days(site):
    site.put("bucket", "a", 99, lifecycle=[RULE])
    site.commit(Txn(((RowKey("object", "a", "tmp/x"), '{"at":1,"id":1,"cid":"x"}'),)))
    rules(site, {"expire_days": 1, "old_days": 1})
    site.put("object", "k", 30)
    site.now_ms, commit = NOW - 1000, site.commit

    def slow(change):
        site.now_ms = NOW + 3600_000
        return commit(change)

    site.commit = slow
    with pytest.raises(errors.Unready, match="the day has changed"):
        site.worker.expire()
    site.worker.expire()
    site.now_ms, site.commit = NOW + DAY_MS, commit
    site.worker.expire()
    assert len(site.versions()) == 2, "noncurrent for only 23 hours"


@pytest.mark.parametrize("is_alive", [True, False])
def test_expiry_waits_for_a_slow_webhook_but_not_for_a_dead_one(site, monkeypatch, is_alive):
    def sleep(seconds):
        if seconds > 1 and is_alive:
            site.commit(Txn(tuple((it.row_key, None) for it in site.ledger.after(RowKey("event", "hook", "", -1), 99))))

    rule = Rule("n", "Queue", "arn:p2pfs:sqs::hook:webhook", ["s3:LifecycleExpiration:Delete"])
    site.put("bucket", "b", 99, lifecycle=[RULE], notifications=[rule._asdict()])
    put_many(site, 1000, 31)
    monkeypatch.setattr("p2pfs.green.sleep", sleep)
    monkeypatch.setattr("p2pfs.ledger.bulk.PAGE_ROWS", 200)
    assert site.worker.expire() == 1000
    assert site.watched(BACKLOGS)["hook"].dropped == (0 if is_alive else 400)
