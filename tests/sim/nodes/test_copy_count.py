"""What `status` says about the copies while blocks move between the disks of a machine."""

import collections
import os

import gevent
import pytest

from devtools.sim import threads
from devtools.sim.cluster import until
from devtools.sim.gate import Gate
from p2pfs import errors
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.index import dirty_blocks
from p2pfs.disks.set import pack_walk, rebalance
from p2pfs.disks.set.rebalance import Rebalancer
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.disks import disk_manager
from p2pfs.repair.disks.block_mover import BlockMover
from p2pfs.repair.disks.disk_manager import DiskManager
from tests.sim.nodes.clusters import start, store, store_files, verdict


def replace_disk_until_the_removals(folder, missed_blocks=0, large_files=0):
    """Return a machine whose second walk does not advance. Its first walk has left out that many blocks."""
    def steps(walk, *args):
        while not walk.only_copies:
            threads.block(1)
            yield pack_walk.Step([], {})
        yield from real_steps(walk, *args)

    (a,) = cluster = start(folder, [4], cluster__write_quorum="1")
    store_files(a, folder, "files", 600)
    for number in range(large_files):
        store(a, os.urandom(100_000), f"large{number}")
    cluster.settle()
    bay, drive = next(iter(a.bays.items()))
    missed, real_steps, allowed = sorted(drive.blocks)[:missed_blocks], pack_walk.PackWalk._steps, BlockMover.allowed
    pack_walk.MIN_MOVES, pack_walk.PackWalk._steps, DiskManager._shards_per_job = 1, steps, lambda _: 64
    BlockMover.allowed = lambda *args: [it for it in allowed(*args) if it.block not in missed]
    with Gate(DiskManager, "_rebalance_some"):  # or the other disks would get the copies
        cluster.remove_drive(a, drive)
        gevent.sleep(30)
        cluster.add_drive(a)
        a.ask("forget_disk", str(bay))
        a.reload()
        gevent.sleep(5)
    gevent.sleep(60)
    assert a.engine.disk_manager.pending_shards
    return a


def blocks_by_copies(machine):
    return collections.Counter(collections.Counter(it for drive in machine.drives for it in drive.blocks).values())


@pytest.mark.parametrize(("missed", "expected"), [(0, "healthy"), (1, "at-risk")])
def test_status_counts_the_copies_of_a_repair_before_the_old_ones_are_removed(folder, missed, expected):
    a = replace_disk_until_the_removals(folder, missed)
    assert verdict(a) == expected
    assert a.engine.disk_manager.short_blocks == blocks_by_copies(a)[1] == missed


def test_an_audit_leaves_the_removals_to_the_walk(folder):
    before = blocks_by_copies(a := replace_disk_until_the_removals(folder))
    a.ask("audit", wait=True)
    gevent.sleep(60)
    assert before[3] and blocks_by_copies(a) == before and verdict(a) == "healthy"


def let_only_one_disk_write(machine):
    def put_on_one_disk(store, blocks, *args, **options):
        if store._data_dir == str(next(iter(machine.bays))):
            return put_many(store, blocks, *args, **options)
        return [errors.NoSpace("the disk is full")] * len(blocks)

    put_many, DiskStore.put_many = DiskStore.put_many, put_on_one_disk


def test_writes_with_too_few_copies_are_counted_during_the_removals(folder):
    rebalance.MAX_OPEN_BLOCKS = -1  # as in a large store, no plan lists its blocks
    let_only_one_disk_write(a := replace_disk_until_the_removals(folder))
    for number in range(4):
        store_files(a, folder, f"more{number}", 100)
        gevent.sleep(10)
    gevent.sleep(20)
    assert a.engine.disk_manager.short_blocks == blocks_by_copies(a)[1] > 400


def test_a_copy_that_the_first_walk_missed_does_not_wait_for_the_removals(folder):
    def moves_of(rebalancer, blocks):
        return real_moves_of(rebalancer, blocks)[1:]

    real_moves_of, Rebalancer.moves_of = Rebalancer.moves_of, moves_of
    a = replace_disk_until_the_removals(folder)
    assert not blocks_by_copies(a)[1] and verdict(a) == "healthy"


def test_large_blocks_do_not_wait_for_the_removals(folder):
    a = replace_disk_until_the_removals(folder, large_files=8)
    assert not blocks_by_copies(a)[1] and verdict(a) == "healthy"


def slow_down_the_pass():
    plans, pack_walk.MIN_MOVES, DiskManager._shards_per_job = Rebalancer.plans, 10**6, lambda _: 64
    Rebalancer.plans = lambda *args: threads.block(0.3) or plans(*args)


def assert_never_healthy_too_early(machine):
    def is_repaired():
        is_healthy, single = verdict(machine) == "healthy", count_single()
        assert not (is_healthy and single)
        return is_healthy

    def count_single():
        held = collections.Counter(it for drive in machine.mounted.values() for it in drive.blocks)
        return sum(it == 1 for it in held.values())

    assert count_single()
    until(is_repaired, "all copies are back", 290)


def test_an_added_disk_dies_before_all_blocks_have_moved(folder):
    (a,) = cluster = start(folder, [3])
    store_files(a, folder, "files", 600)
    cluster.settle()
    slow_down_the_pass()
    new = cluster.add_drive(a)
    a.reload()
    until(lambda: len(new.blocks) > 150, "it has half of its blocks")
    with Gate(DiskManager, "_rebalance_some"):
        gevent.sleep(30)
        bay = a.bay_of(new)
        cluster.remove_drive(a, new)
        gevent.sleep(3)
        a.ask("forget_disk", str(bay))
        a.reload()
    assert_never_healthy_too_early(a)


def test_a_disk_is_added_before_writes_with_too_few_copies_are_counted(folder):
    Rebalancer.occupied_shards = lambda _: set(range(SHARDS))  # as in a large store
    a, put_many = replace_disk_until_the_removals(folder), DiskStore.put_many
    dirty_blocks.MAX_BLOCKS = disk_manager.COUNT_JOBS_PER_STEP = 0  # only shards are remembered, and they wait
    let_only_one_disk_write(a)
    store_files(a, folder, "more", 5)
    gevent.sleep(280)
    DiskStore.put_many = put_many
    slow_down_the_pass()
    a.add_drive()
    a.reload()
    assert_never_healthy_too_early(a)
