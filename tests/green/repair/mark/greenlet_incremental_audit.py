"""Tests that the audit works only where something has changed, and that its saved live set can be lost or wrong."""

import contextlib
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs.cluster import hlc
from p2pfs.disks import age_clock
from p2pfs.disks.index.live_index import LiveIndex
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.repair import garbage_collection
from p2pfs.repair.audit.audit_schedule import AuditWork, Verification
from p2pfs.repair.mark import live_set
from tests.green.repair.audit.audit_site import GRACE_S, Site


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Site]:
    monkeypatch.setattr(live_set, "MIN_INDEXED_BLOCKS", 1)
    monkeypatch.setattr(live_set, "SAVE_S", 0.0)
    site, read = Site(tmp_path, getattr(request, "param", 1)), LiveIndex.shard

    def spy(index: LiveIndex, shard: int) -> Any:
        site.shards.add(shard)
        return read(index, shard)

    monkeypatch.setattr(LiveIndex, "shard", spy)
    yield site
    site.audit.stop()
    site.world.close()


def age(monkeypatch: pytest.MonkeyPatch) -> None:
    later_ns = age_clock.now_ns() + int(2 * GRACE_S * 1e9)
    monkeypatch.setattr(age_clock, "now_ns", lambda: later_ns)


def test_only_garbage_of_age_or_verification_ends_idleness(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collection, "MAX_BLOCKS_PER_PASS", 2)
    kept, removed = site.put("kept", 1), site.put("removed", 1)
    site.pins[1] = site.pins[1]._replace(removed=True, stamp=hlc.stamp_of(age_clock.now_ns() // 1_000_000))
    site.work()
    added = site.put("added", 1)
    site.work()
    site.shards.clear()
    assert (site.hourly(), site.shards) == ({"purges": 1}, set())
    failed = [site.put(f"failed store {number}") for number in range(5)]
    assert (site.hourly(), site.shards) == ({"purges": 1}, set(map(shard_of, failed)))
    assert site.audit.report.waiting.blocks == 6
    age(monkeypatch)
    assert site.hourly()["walks"] == 1
    assert site.has(kept, added, removed, *failed) == [True, True] + [False] * 6
    assert not site.hourly()["walks"]
    site.audit._regular.verification = Verification(last := max(shard_of(kept), shard_of(added)), 0.0)
    site.config.storage.scrub_period = 1.0
    site.shards.clear()
    assert (site.hourly()["walks"], site.shards) == (1, {last})


def test_walk_of_a_small_store_reports_only_changed_shards(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def changed_by_walk() -> set[int]:
        site.audit.backlog.repinned.shards.clear()
        site.audit.passes.run(AuditWork.WALK, is_dry=False)
        return site.audit.backlog.repinned.shards

    monkeypatch.setattr(live_set, "MIN_INDEXED_BLOCKS", 1000)
    _, raised, removed = (site.put(name, 1) for name in ("kept", "raised", "removed"))
    assert len(changed_by_walk()) == 4096
    site.put("reported on arrival", 1)
    site.work()
    assert not changed_by_walk()
    site.pins[1] = site.pins[1]._replace(replicas=2)
    del site.pins[2]
    added = site.put("added", 1)
    assert changed_by_walk() == set(map(shard_of, [raised, removed, added]))
    unreported = site.put("unreported", 1)
    with pytest.raises(ZeroDivisionError):
        site.audit.live_set.add_new_pins(lambda update: 1 / 0)
    assert shard_of(unreported) in changed_by_walk()


def test_restart_resumes_and_never_collects_on_the_saved_set(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.put("first", 1)
    site.audit._regular.verification = verification = Verification(77, time.time())
    site.work()
    # A pin that the fingerprint covers and the index lacks, as a bug would leave it.
    hidden = site.put("hidden")
    site.pins.append(site.pins[0]._replace(cid=CID(RAW, hidden)))
    site.work()
    site.restart()
    assert not site.work()["walks"]
    assert site.audit.is_current and site.audit.diff.counts.live_blocks == 1
    assert site.audit._regular.verification == verification
    age(monkeypatch)
    assert site.hourly()["walks"] == 1
    assert (site.has(hidden), site.audit.diff.counts.live_blocks) == ([True], 2)


def run_sql(path: Path, sql: str) -> None:
    with contextlib.closing(sqlite3.connect(path)) as db, db:
        db.execute(sql)


DAMAGE: dict[str, Callable[[Path], object]] = {
    "lost": Path.unlink,
    "overwritten": lambda path: path.write_bytes(b"x" * 5000),
    "old": lambda path: shutil.copy(path.with_name("old"), path),
    "row": lambda path: run_sql(path, "DELETE FROM live WHERE key = (SELECT min(key) FROM live)"),
    "checksum": lambda path: run_sql(path, "DELETE FROM checksums WHERE shard >= 0"),
    "state": lambda path: run_sql(path, "UPDATE state SET checksum = '1'"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_index_is_rebuilt(site: Site, monkeypatch: pytest.MonkeyPatch, damage: str) -> None:
    blocks = [site.put("first", 1)]
    site.work()
    site.restart(lambda: shutil.copy(site.path, site.path.with_name("old")))
    blocks.append(site.put("second", 1))
    assert not site.work()["walks"]
    age(monkeypatch)
    site.restart(lambda: DAMAGE[damage](site.path))
    assert site.work()["walks"] == 1
    assert (site.has(*blocks), site.audit.diff.counts.live_blocks) == ([True, True], 2)
    assert site.audit.live_set.is_indexed


@pytest.mark.parametrize("site", [8], indirect=True)
def test_loss_is_compared_only_where_it_matters(site: Site) -> None:
    cluster, candidates = site.world.cluster, [site.put(str(number), 2) for number in range(200)]
    site.work()
    mine = [block for block in candidates if "me" in cluster.order(shard_of(block))[:2]]
    site.shards.clear()
    site.world.local.store.delete(mine[0])
    site.audit.disks_changed()
    assert not site.work()["walks"]
    assert (site.shards, site.audit.diff.counts.missing_blocks) == ({shard_of(mine[0])}, 1)
    before = {shard: cluster.order(shard) for shard in range(4096)}
    gone = cluster.member("n0")
    cluster.membership.merge(time.monotonic(), [gone._replace(drains=True, incarnation=gone.incarnation + 1)], "n0")
    cluster.changed()
    assert not site.work()["walks"]
    assert all({"me", "n0"} <= set(before[shard][:3]) for shard in site.shards - {shard_of(mine[0])})
    gained = [it for it in candidates if it not in mine and "me" in cluster.order(shard_of(it))[:2]]
    assert site.audit.diff.counts.missing_blocks == 1 + len(gained) > 1
