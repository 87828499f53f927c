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
from p2pfs.core.repair.audit import Live
from p2pfs.core.repair.audit_schedule import FAILED_S, AuditWork
from p2pfs.node.handlers.status import refresh_audit_gauges
from p2pfs.node.repair.audit import Audit
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.live_set import LiveSetUpdate
from p2pfs.store import age_clock
from p2pfs.store.blocks.live_set import Inventory
from tests.green.world import World, clock_of, contents_of

PIN = Pin(CID(RAW, multihash(SHA2_256, b"")), "", 1, None, 1, 1, 1, 1, "n", False)

HOUR_NS = 3600 * 1_000_000_000


class Site:
    """The audit of a single node, with a fake live set. A pin arrives during the walk and cannot be walked yet."""

    def __init__(self, folder: Path) -> None:
        self.world = World(1)
        self.inventory = self._inventory = Inventory(folder / "inventory", 1 << 20)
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
            clock=clock_of(lambda: age_clock.now_ns() // 1_000_000),
        )
        anti_entropy = self.anti_entropy = cast(
            Any,
            SimpleNamespace(
                replicated_catalog=replicated_catalog, compare_all=lambda *_: {}, purge=lambda life_s: None
            ),
        )
        config = cast(Any, SimpleNamespace(
            node=SimpleNamespace(data_dir=folder), repair=SimpleNamespace(rate=1 << 20, audit_interval=3600.0),
            storage=SimpleNamespace(gc_grace=2 * 3600.0), cluster=SimpleNamespace(tombstone_life=3600.0, replicas=2),
        ))
        self.audit = Audit(
            self.world.local, self.world.cluster, self.world.fetcher, self.world.replicator, anti_entropy,
            contents_of(replicated_catalog), lambda: config,
        )
        self.live_set = self.audit._live_set
        self.audit._live_set = cast(Any, self)
        self.noted: list[Pin] = []
        self.is_readable = False
        self.is_damaged = False
        """Whether the walk misses some pins."""

    def walk(self, since_ms: int, report: AuditReport, progress: Callable[[int], None]) -> None:
        self.noted = []
        if not self.is_readable:
            self.audit.pins_changed([PIN])

    def saw_all(self) -> bool:
        return not self.is_damaged

    def note(self, pins: list[Pin]) -> bool:
        self.noted += pins
        return True

    def enter_recent(self, tell: Callable[[LiveSetUpdate], None]) -> bool:
        pins, self.noted = self.noted, []
        return self.is_readable or not pins

    def close(self) -> None:
        self._inventory.close()
        self.world.close()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


@pytest.mark.parametrize(("is_damaged", "reason"), [(False, "could not be walked"), (True, "the catalog was damaged")])
def test_pins_that_were_not_walked_before_collecting_take_a_walk_soon(
    site: Site, is_damaged: bool, reason: str
) -> None:
    audit = site.audit
    site.is_damaged = is_damaged
    report = audit._do(AuditWork.WALK, is_dry=False)
    assert reason in report.held_up
    assert not audit.is_current
    begin = now = audit._schedule._begun_at
    site.is_readable, site.is_damaged = True, False
    done = []
    while AuditWork.WALK not in done:
        assert not audit.is_current
        now += audit._schedule.wait_s(now)
        work = audit._schedule.next(now)
        assert work is not None
        audit._do(work, is_dry=False)
        done.append(work)
    assert now - begin <= FAILED_S + 1.0
    assert audit.is_current


@pytest.mark.parametrize("removed_h", [1, 3])
def test_what_was_removed_lately_is_kept_also_where_the_pin_was_never_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, removed_h: int
) -> None:
    """A restarted node learns of a removal only after its walk. The grace period is two hours."""
    now_ns = age_clock.now_ns() + 10 * HOUR_NS
    monkeypatch.setattr(age_clock, "now_ns", lambda: now_ns)
    site = Site(tmp_path)
    audit = site.audit
    audit._live_set = site.live_set
    site.world.local.put(PIN.cid.multihash, memoryview(b""))
    stamp = hlc.stamp_of((now_ns - removed_h * HOUR_NS) // 1_000_000)
    tombstone = PIN._replace(removed=True, stamp=stamp)

    def compare_all(past_ms: int) -> dict[str, str]:
        audit.pins_changed([tombstone])
        return {}

    site.anti_entropy.compare_all = compare_all
    report = audit._do(AuditWork.WALK, is_dry=False)
    assert report.held_up == ""
    assert report.collected.blocks == (removed_h > 2)
    assert site.world.local.have([PIN.cid.multihash]) == [removed_h < 2]
    site.live_set.close()
    site.close()


def test_a_walk_that_began_without_a_confirmed_time_collects_nothing(site: Site) -> None:
    clock, site.is_readable = site.anti_entropy.replicated_catalog.clock, True
    confirmed = clock.require_ms

    def unconfirmed_once() -> int:
        clock.require_ms = confirmed
        raise errors.Unready("the clock jumped")

    clock.require_ms = unconfirmed_once
    assert site.audit._do(AuditWork.WALK, is_dry=False).held_up == "the clock jumped"
    assert site.audit._do(AuditWork.WALK, is_dry=False).held_up == ""


def test_the_gauges_follow_the_repair_and_not_the_last_comparison_of_all(site: Site) -> None:
    backlog, live = site.audit.repair.backlog, Live(PIN.cid.multihash, 1, 1000, False)
    backlog.add([live])
    refresh_audit_gauges(site.audit.figures)
    assert b"\np2pfs_left_bytes 1000.0\n" in metrics.render()
    backlog.done(live)
    refresh_audit_gauges(site.audit.figures)
    assert b"\np2pfs_left_bytes 0.0\n" in metrics.render()


def test_what_was_not_healed_is_compared_soon(site: Site) -> None:
    audit = site.audit
    site.is_readable = True
    audit._do(AuditWork.WALK, is_dry=False)
    now = audit._schedule._begun_at
    assert audit._schedule.wait_s(now) > 60.0
    audit._compare_soon()
    assert audit._schedule.wait_s(now) < 60.0
    assert audit._schedule.next(now + 60.0) is AuditWork.COMPARE
