"""Which replicas the disk manager moves and counts, on real disks."""

import contextlib
import math
import time
from types import SimpleNamespace

import pytest

from p2pfs.config import Config
from p2pfs.core.ipld.multihash import shard_of
from p2pfs.node.disks.disk_manager import DiskManager
from p2pfs.store.disks.disk_set import Copies
from p2pfs.store.disks.rebalance import Rebalancer
from tests.green.world import ScriptedCluster
from tests.unit.store.disks.machine import Machine


@pytest.fixture
def site(tmp_path):
    machine = Machine(tmp_path, 2)
    with contextlib.closing(machine.store):
        site = SimpleNamespace(machine=machine, stripes_ns=0, store_began_at=math.inf)
        site.horizon = SimpleNamespace(
            cutoff_ns=lambda: site.stripes_ns, runs_store_begun_by=lambda at: site.store_began_at <= at,
            cutoff_at=math.inf, is_wanted=False,
        )
        site.here = SimpleNamespace(has_parity=True)
        site.manager = DiskManager(
            SimpleNamespace(run=lambda call, *args: call(*args), store=machine.store), machine.disks,
            SimpleNamespace(is_draining=False, quorum=lambda replicas: 1), Config,
            SimpleNamespace(horizon=site.horizon), SimpleNamespace(here=site.here),
        )
        yield site


def block_on_a_nearly_full_disk(machine, monkeypatch):
    (block,) = machine.put(1)
    (file,) = machine.files(block)
    machine.set_fill(monkeypatch, {machine.disk(file.parents[2]): (89, 11)})
    return block, file


@pytest.mark.parametrize(("has_parity", "is_indexed", "moves"), [
    (True, False, False), (True, True, True), (False, False, True),
])
def test_a_replica_stays_while_it_may_be_in_an_unknown_stripe(site, monkeypatch, has_parity, is_indexed, moves):
    machine = site.machine
    block, file = block_on_a_nearly_full_disk(machine, monkeypatch)
    site.here.has_parity, site.stripes_ns = has_parity, machine.store.stat_block(block).token * is_indexed
    site.manager._balance(Rebalancer(machine.disks, machine.store), [shard_of(block)])
    assert [it != file for it in machine.files(block)] == [moves]
    assert site.horizon.is_wanted != moves


def test_a_move_that_had_to_wait_is_tried_again(site, monkeypatch):
    machine = site.machine
    block, file = block_on_a_nearly_full_disk(machine, monkeypatch)
    site.manager._balance(Rebalancer(machine.disks, machine.store), [shard_of(block)])
    site.stripes_ns = machine.store.stat_block(block).token
    site.manager._rebalance_some()
    assert [it != file for it in machine.files(block)] == [True]


@pytest.mark.parametrize(("counted", "before", "after"), [(1, 2, 2), (1, 1, 2), (2, 2, 1)])
def test_copies_stay_if_the_members_change_around_a_plan(site, counted, before, after):
    machine, manager = site.machine, site.manager
    site.here.has_parity, machine.disks.copies = False, lambda shard: Copies(2, 2)
    (block,) = machine.put(1)
    manager._members, manager._cluster = counted, ScriptedCluster(before).cluster

    def share_of_one_among_two(shard):
        manager._members, manager._cluster = 1, ScriptedCluster(after).cluster
        return Copies(1, 1)

    machine.disks.copies = share_of_one_among_two
    manager._balance(Rebalancer(machine.disks, machine.store), [shard_of(block)])
    assert len(machine.files(block)) == 2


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
    assert is_unchecked() and site.horizon.is_wanted
    site.horizon.cutoff_at = time.monotonic()
    assert not is_unchecked()


def test_a_drain_ends_although_it_was_cancelled_between_two_checks(site):
    machine, manager, path = site.machine, site.manager, str(site.machine.paths[0])
    manager._audit.disks_changed, manager._members = lambda: None, 3
    blocks = machine.put(16)
    machine.disks.drain(path)
    manager._notice_changes()
    machine.disks.drain(path, cancel=True)
    while manager.pending_shards:  # this pass finds nothing to move
        manager._rebalance_some()
    machine.disks.drain(path)
    manager._notice_changes()
    while not manager._rebalance_some():
        pass
    assert machine.states() == ["drained", "ok"]
    machine.assert_readable(blocks)
