"""Lifecycle rules remove expired objects, versions and uploads, and nothing else."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar, cast

import pytest

from p2pfs.core.meta.ledger import ABSENT, THERE, Change, Row, RowKey
from p2pfs.core.raft.log import AppliedState, LogEntry
from p2pfs.node.meta import orphaned_uploads
from p2pfs.node.meta.lifecycle import DAY_MS, LifecycleWorker
from p2pfs.store.datadir import prepare_data_dir
from p2pfs.store.meta.raft_log import RaftStorage, command

T = TypeVar("T")
NOW = 1000 * DAY_MS
RULE = {"id": "r", "prefix": "tmp/", "is_enabled": True, "expire_days": 30, "abort_days": 2}


class Site:
    """Stands in for both the Raft node and the proposer, and applies changes immediately."""

    def __init__(self, path: Path) -> None:
        prepare_data_dir(path.parent)
        self.now_ms: int | None = NOW
        self.ledger = RaftStorage(path)
        self.expiring = LifecycleWorker(cast(Any, self), cast(Any, self), lambda: 0.0, lambda: self.now_ms)

    def read(self, query: Callable[[RaftStorage], T]) -> T:
        return query(self.ledger)

    def refresh(self) -> None:
        pass

    def change(self, change: Change) -> int | RowKey:
        seq = self.ledger.level.seq + 1
        rows, refused = self.ledger.decide([change], seq)
        if refused[0] is not None:
            return refused[0]
        self.ledger.apply([LogEntry(seq, 1, command(rows))], AppliedState(seq, 1, ("me/x",)))
        return seq

    def put(self, kind: str, key: str, days: int, version: int = 0, **value: Any) -> None:
        """Write a row that is `days` old."""
        at = NOW - days * DAY_MS
        text = json.dumps({"at": at, "id": at * 1000, "cid": f"{kind}{key}", **value})
        self.change(Change(((RowKey(kind, "" if kind == "bucket" else "b", key, version), text),)))

    def left(self, kind: str) -> list[str]:
        return [row.place.key for row in self.ledger.after(RowKey(kind, "b", "", -(2**63)), 99)]

    def versions(self) -> list[Row]:
        return self.ledger.after(RowKey("version", "b", "", -(2**63)), 99)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path / "ledger.sqlite")
    yield site
    site.ledger.close()


def test_objects_go_by_prefix_and_age(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for key, days in (("tmp/old", 31), ("tmp/new", 29), ("kept/old", 31), ("tmp", 31)):
        site.put("object", key, days)
    assert site.expiring.expire() == 1
    assert site.left("object") == ["kept/old", "tmp", "tmp/new"]
    assert site.expiring.expire() == 0


def test_a_rule_that_is_disabled_does_nothing(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[{**RULE, "is_enabled": False}])
    site.put("object", "tmp/old", 31)
    assert site.expiring.expire() == 0


def test_where_versions_are_kept_it_is_hidden_and_can_come_back(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE], versioning="Enabled")
    site.put("object", "tmp/old", 31)
    assert site.expiring.expire() == 1
    mark, old = site.versions()
    assert "cid" not in json.loads(mark.value or ""), "the newest says that it was removed"
    assert json.loads(old.value or "")["cid"] == "objecttmp/old"
    assert site.expiring.expire() == 0


def test_from_a_date_on_all_goes(site: Site) -> None:
    site.put("object", "tmp/new", 1)
    for at, left in ((NOW + DAY_MS, ["tmp/new"]), (NOW, [])):
        site.put("bucket", "b", 99, lifecycle=[{"id": "r", "prefix": "tmp/", "is_enabled": True, "expire_at": at}])
        site.expiring.expire()
        assert site.left("object") == left


@pytest.mark.parametrize(("kept", "left"), [(0, [10]), (1, [10, 40]), (9, [10, 40, 50, 60])])
def test_old_versions_go_some_time_after_they_were_followed(site: Site, kept: int, left: list[int]) -> None:
    rule = {"id": "r", "prefix": "tmp/", "is_enabled": True, "old_days": 30, "old_kept": kept}
    site.put("bucket", "b", 99, lifecycle=[rule], versioning="Enabled")
    site.put("object", "tmp/a", 5)
    for days in (10, 40, 50, 60):  # the 40-day version became noncurrent 10 days ago, and so on
        site.put("version", "tmp/a", days, -(NOW - days * DAY_MS))
        site.put("version", "kept", days, -(NOW - days * DAY_MS))
    site.expiring.expire()
    ages = [-(row.place.version + NOW) // -DAY_MS for row in site.versions() if row.place.key == "tmp/a"]
    assert ages == sorted({*left, 40})
    assert site.left("version").count("kept") == 4


def test_locked_versions_stay(site: Site) -> None:
    rule = {"id": "r", "prefix": "", "is_enabled": True, "old_days": 1}
    site.put("bucket", "b", 99, lifecycle=[rule], versioning="Enabled")
    site.put("object", "a", 5)
    site.put("version", "a", 9, -2, lock={"mode": "GOVERNANCE", "until": NOW + 1})
    site.put("version", "a", 10, -1)
    assert site.expiring.expire() == 1
    assert [row.place.version for row in site.versions()] == [-2]


def test_marks_that_hide_nothing_go(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[{"id": "r", "prefix": "", "is_enabled": True, "expire_marks": True}])
    for key in ("alone", "hides", "hidden"):
        site.change(Change(((RowKey("version", "b", key, -9), json.dumps({"at": 1, "id": 9})),)))
    site.put("version", "hides", 9, -1)
    site.put("object", "hidden", 1)
    assert site.expiring.expire() == 1
    assert site.left("version") == ["hidden", "hides", "hides"]


def test_uploads_that_nobody_ends_go_with_their_parts(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for number, (key, days) in enumerate((("tmp/a", 3), ("tmp/b", 1), ("c", 6), ("d", 8)), 1):
        site.put("upload", key, days, number)
        site.put("part", f"{number:014x}", days, 1)
    site.put("part", f"{9:014x}", 0, 1)  # belongs to an upload that is just starting
    site.expiring.expire()
    assert site.left("upload") == ["c", "tmp/b"], "the bucket's rule, or else a week"
    assert site.left("part") == [f"{number:014x}" for number in (2, 3, 9)]


def test_a_rule_reads_only_what_it_is_for(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.node.meta.lifecycle.PAGE", 1)
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for key in ("a", "tmp/", "tmp/old", "u", "v"):
        site.put("object", key, 31)
    pages: list[list[Row]] = []
    monkeypatch.setattr(site, "read", lambda query: pages.append(query(site.ledger)) or pages[-1])
    assert site.expiring.expire() == 2
    read = [row for page in pages if isinstance(page, list) for row in page]
    assert [row.place.key for row in read if row.place.kind == "object"] == ["tmp/", "tmp/old", "u"]


def test_days_end_at_midnight_utc(site: Site) -> None:
    """Amazon's example: written on the 15th at 10:30, with 3 days, it is due on the 19th at 00:00."""
    rule = {"id": "r", "prefix": "", "is_enabled": True, "expire_days": 3, "old_days": 3, "abort_days": 3}
    site.put("bucket", "b", 99, lifecycle=[rule])
    for kind, version in (("object", 0), ("version", -1), ("upload", 1)):
        site.put(kind, "a", 0, version, at=NOW + 37_800_000)
    site.put("object", "b", 0, at=NOW + 9 * DAY_MS)
    site.put("version", "b", 0, -2, at=NOW + 37_800_000)
    site.put("version", "b", 9, -1)
    site.now_ms = NOW + 4 * DAY_MS - 1
    assert site.expiring.expire() == 0
    site.now_ms += 1
    assert site.expiring.expire() == 3
    assert (site.left("object"), site.left("upload"), site.left("version")) == (["b"], [], ["a", "b"])


def test_nothing_expires_without_a_confirmed_time(site: Site) -> None:
    site.put("bucket", "b", 99, lifecycle=[RULE])
    for kind in ("object", "upload", "part"):
        site.put(kind, "tmp/old", 99)
    site.now_ms = None
    assert site.expiring.expire() == 0


def leave_uploads(site: Site) -> None:
    for number in (1, 2, 3):
        site.put("upload", "a", 0, number)
        site.put("part", f"{number:014x}", 0, 1)


def test_uploads_of_a_bucket_that_is_gone_are_removed_and_nothing_else(site: Site) -> None:
    leave_uploads(site)
    for kind in ("conflict:upload", "conflict:part", "incident"):
        site.put(kind, "a", 99)
    site.now_ms = None
    assert site.expiring.expire() == 6
    assert [kind for kind, _ in site.ledger.groups()] == ["conflict:part", "conflict:upload", "incident"]


def test_uploads_stay_where_only_the_row_of_the_bucket_is_lost(site: Site) -> None:
    leave_uploads(site)
    site.put("object", "a", 0)
    assert site.expiring.expire() == 0


def test_uploads_go_with_their_bucket_and_are_not_inherited(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphaned_uploads, "PAGE", 2)
    place, parts = RowKey("bucket", "", "b"), (cast(Any, site), cast(Any, site))
    create, delete = Change(((place, "{}"),), ((place, ABSENT),)), Change(((place, None),), ((place, THERE),))
    leave_uploads(site)
    assert isinstance(orphaned_uploads.apply(*parts, create), int)
    assert list(site.ledger.groups()) == [("bucket", "")]
    leave_uploads(site)
    assert orphaned_uploads.apply(*parts, create) == place
    assert orphaned_uploads.remove_orphans(*parts, "b") == 0
    assert isinstance(orphaned_uploads.apply(*parts, delete), int)
    assert not site.ledger.groups()
