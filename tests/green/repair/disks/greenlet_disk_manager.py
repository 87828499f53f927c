"""When the disk manager takes its count of short blocks for complete, and when it plans again."""

import contextlib
import math
import operator
import time
from types import SimpleNamespace

import pytest

from p2pfs.config import Config
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.remover import Kept
from p2pfs.repair.repair_pace import RepairPace
from tests.unit.disks.set.machine import NOW_NS, Machine


@pytest.fixture
def site(tmp_path, monkeypatch):
    def remove(proposals):
        assert not machine.remove(proposals)
        return Kept({}, {})

    machine = Machine(tmp_path, 2)
    with contextlib.closing(machine.store):
        site = SimpleNamespace(machine=machine, store_began_at=math.inf, requests=[])
        site.horizon = SimpleNamespace(
            cutoff_ns=NOW_NS, runs_store_begun_by=lambda at: site.store_began_at <= at, cutoff_at=math.inf,
            request=lambda: site.requests.append(1),
        )
        audit = SimpleNamespace(
            horizon=site.horizon, backlog=Backlog(), live_set=SimpleNamespace(version=0),
            remover=SimpleNamespace(remove=remove), disks_changed=lambda: None, pace=RepairPace(Config, bool),
            passes=SimpleNamespace(closed_gaps=0),
        )
        loader = SimpleNamespace(changed_replicas=DirtyBlocks(), has_seen_parity=False, seen_replicas=set())
        site.manager = DiskManager(
            SimpleNamespace(run=operator.call, run_check=operator.call, store=machine.store), machine.disks, None,
            Config, audit, SimpleNamespace(loader=loader), lambda: None,
        )
        site.manager.needs = SimpleNamespace(
            members=1, copies=machine.disks.copies, exceptions=machine.exceptions, replicated=machine.replicated,
            refresh=bool,
        )
        monkeypatch.setattr("p2pfs.repair.disks.disk_manager.copies_by_rank", lambda _, replicas: {(): replicas})
        yield site


def test_a_write_with_too_few_copies_is_unchecked_until_the_pin_of_its_long_store_was_seen(site):
    def is_unchecked():
        site.manager._rebalance_some()
        return site.manager.has_unchecked_copies

    site.manager._checked = site.manager._redundancy()
    assert not is_unchecked()
    now = time.monotonic()
    site.store_began_at, site.machine.store.short_write_at, site.horizon.cutoff_at = now - 60, now - 50, now
    assert is_unchecked()
    site.store_began_at = math.inf
    assert is_unchecked() and site.requests
    site.horizon.cutoff_at = time.monotonic()
    assert not is_unchecked()


def test_a_drain_ends_although_it_was_cancelled_between_two_checks(site):
    machine, manager, path = site.machine, site.manager, str(site.machine.paths[0])
    blocks = machine.put(16)
    machine.disks.drain(path)
    manager.notice_changes()
    machine.disks.drain(path, cancel=True)
    while manager.pending_shards:  # this pass finds nothing to move
        manager._rebalance_some()
    machine.disks.drain(path)
    manager.notice_changes()
    while not manager._rebalance_some():
        pass
    assert machine.states() == ["drained", "ok"]
    machine.assert_readable(blocks)
