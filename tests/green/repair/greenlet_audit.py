"""Tests how the audit tracks whether it has accounted for all pins, and that it collects no garbage until it has."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, metrics
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta import hlc
from p2pfs.core.meta.pins import Pin
from p2pfs.core.repair.audit_schedule import RETRY_S, AuditWork
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.node.repair.audit import Audit
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.live_set import LiveSetUpdate
from p2pfs.node.status.gauges import refresh_audit_gauges
from p2pfs.store import age_clock
from p2pfs.store.blocks.live_table import LiveTable
from tests.green.world import ScriptedCluster, fake_clock, gc_roots_of

PIN = Pin(CID(RAW, multihash(SHA2_256, b"")), "", 1, None, 1, 1, 1, 1, "n", False)

HOUR_NS = 3600 * 1_000_000_000


class AuditHarness:
    """The audit of a single node, with a fake live set. A pin arrives during the walk and cannot be walked yet."""

    def __init__(self, folder: Path) -> None:
        self.world = ScriptedCluster(1)
        self.table = self.blocks = self._table = LiveTable(folder / "inventory", 1 << 20)
        replicated_catalog = SimpleNamespace(
            catalog=SimpleNamespace(
                counts=lambda: SimpleNamespace(live=1),
                lacks_records=lambda: False,
                pins=lambda *_: [],
                removed_since=lambda *_: [],
                quarantined=None,
            ),
            run=lambda job, *args: job(*args),
            check=lambda: None,
            clock=fake_clock(lambda: age_clock.now_ns() // 1_000_000),
        )
        anti_entropy = self.anti_entropy = cast(
            Any,
            SimpleNamespace(
                replicated_catalog=replicated_catalog, sync_all=lambda *_: {}, purge=lambda life_s: None
            ),
        )
        config = cast(Any, SimpleNamespace(
            node=SimpleNamespace(data_dir=folder), repair=SimpleNamespace(rate=1 << 20, audit_interval=3600.0),
            storage=SimpleNamespace(gc_grace=2 * 3600.0), cluster=SimpleNamespace(tombstone_life=3600.0, replicas=2),
        ))
        self.audit = Audit(
            self.world.stripe_store(folder), self.world.replicator, anti_entropy, gc_roots_of(replicated_catalog),
            lambda: config,
        )
        self.live_set = self.audit.live_set
        self.audit.live_set = self.audit.passes._live_set = cast(Any, self)
        self.queued: list[Pin] = []
        self.is_readable = False
        self.is_damaged = False
        """Whether the walk misses some pins."""

    def walk(self, since_ms: int, report: AuditReport, progress: Callable[[int], None]) -> None:
        self.queued = []
        if not self.is_readable:
            self.audit.pins_changed([PIN])

    def update_index(self, on_changed: Callable[[range], None], between_jobs: Callable[[], None]) -> None:
        on_changed(range(4096))

    def walked_all_pins(self) -> bool:
        return not self.is_damaged

    def queue_pins(self, pins: list[Pin]) -> bool:
        self.queued += pins
        return True

    def add_new_pins(self, on_update: Callable[[LiveSetUpdate], None]) -> bool:
        pins, self.queued = self.queued, []
        return self.is_readable or not pins

    def close(self) -> None:
        self._table.close()
        self.world.close()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[AuditHarness]:
    site = AuditHarness(tmp_path)
    yield site
    site.close()


@pytest.mark.parametrize(("is_damaged", "reason"), [(False, "could not be walked"), (True, "the catalog was damaged")])
def test_unwalked_pins_block_gc_and_schedule_walk(
    site: AuditHarness, is_damaged: bool, reason: str
) -> None:
    audit = site.audit
    site.is_damaged = is_damaged
    report = audit.passes.run(AuditWork.WALK, is_dry=False)
    assert reason in report.gc_blocker
    assert not audit.is_current
    begin = now = audit._schedule._started_at
    site.is_readable, site.is_damaged = True, False
    done = []
    while AuditWork.WALK not in done:
        assert not audit.is_current
        now += audit._schedule.wait_s(now)
        work = audit._schedule.next(now)
        assert work is not None
        audit.passes.run(work, is_dry=False)
        done.append(work)
    assert now - begin <= RETRY_S + 1.0
    assert audit.is_current


@pytest.mark.parametrize("removed_h", [1, 3])
def test_recent_tombstone_retains_blocks_of_unknown_pin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, removed_h: int
) -> None:
    """A restarted node learns of a removal only after its walk. The grace period is two hours."""
    now_ns = age_clock.now_ns() + 10 * HOUR_NS
    monkeypatch.setattr(age_clock, "now_ns", lambda: now_ns)
    site = AuditHarness(tmp_path)
    audit = site.audit
    audit.live_set = audit.passes._live_set = site.live_set
    site.world.local.put(PIN.cid.multihash, memoryview(b""))
    stamp = hlc.stamp_of((now_ns - removed_h * HOUR_NS) // 1_000_000)
    tombstone = PIN._replace(removed=True, stamp=stamp)

    def compare_all(past_ms: int) -> dict[str, str]:
        audit.pins_changed([tombstone])
        return {}

    site.anti_entropy.sync_all = compare_all
    report = audit.passes.run(AuditWork.WALK, is_dry=False)
    assert report.gc_blocker == ""
    assert report.collected.blocks == (removed_h > 2)
    assert site.world.local.have([PIN.cid.multihash]) == [removed_h < 2]
    site.live_set.close()
    site.close()


def test_a_walk_that_began_without_a_confirmed_time_collects_nothing(site: AuditHarness) -> None:
    clock, site.is_readable = site.anti_entropy.replicated_catalog.clock, True
    confirmed = clock.require_ms

    def unconfirmed_once() -> int:
        clock.require_ms = confirmed
        raise errors.Unready("the clock jumped")

    clock.require_ms = unconfirmed_once
    assert site.audit.passes.run(AuditWork.WALK, is_dry=False).gc_blocker == "the clock jumped"
    assert site.audit.passes.run(AuditWork.WALK, is_dry=False).gc_blocker == ""


def test_gauges_follow_resync_queue(site: AuditHarness) -> None:
    queue, live = site.audit.resync.queue, LiveBlock(PIN.cid.multihash, 1, 1000, False)
    queue.add([live])
    refresh_audit_gauges(site.audit.diff.counts)
    assert b"\np2pfs_left_bytes 1000.0\n" in metrics.render()
    queue.done(live)
    refresh_audit_gauges(site.audit.diff.counts)
    assert b"\np2pfs_left_bytes 0.0\n" in metrics.render()


def test_unhealed_replica_schedules_comparison(site: AuditHarness) -> None:
    audit = site.audit
    site.is_readable = True
    audit.passes.run(AuditWork.WALK, is_dry=False)
    now = audit._schedule._started_at
    assert audit._schedule.wait_s(now) > 60.0
    audit._on_healed(PIN.cid.multihash, is_replaced=False)
    assert audit._schedule.wait_s(now) < 60.0
    assert audit._schedule.next(now + 60.0) is AuditWork.COMPARE
