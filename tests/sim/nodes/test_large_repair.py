"""Repair of many blocks: what it costs, and what `status` says meanwhile."""

import os

import gevent
import pytest

from devtools.harness.dense import dense_leaf
from devtools.sim import threads
from devtools.sim.cluster import HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.loop import LOOP
from p2pfs.admin.members import MemberHandlers
from p2pfs.disks.blocks.blockfile import NewFile
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.repair import resync, resync_queue
from p2pfs.repair.audit.disk_diff import DiskDiff
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.mark.live_set import LiveSet
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put
from tests.sim.nodes.clusters import (
    await_healthy,
    block_of,
    leaves,
    start,
    store,
    verdict,
)
from tests.sim.nodes.large_store import begin_walk, large_store, remove

pytestmark = pytest.mark.trouble


def store_tree(machine, contents):
    (tree := machine.folder / "tree").mkdir()
    for number, content in enumerate(contents):
        (tree / str(number)).write_bytes(content)
    machine.ask("store", tree)
    return set(map(block_of, contents))


@pytest.mark.parametrize("disks", [[3], [1, 1, 1]])
def test_small_blocks_are_repaired_in_batches(folder, disks):
    def count_batch(store, blocks, *args, **options):
        batches.append(len(blocks))
        return put_many(store, blocks, *args, **options)

    cluster, batches, put_many = start(folder, disks, cluster__replicas="2"), [], DiskStore.put_many
    lost = store_tree(cluster[0], [dense_leaf(999) for _ in range(200)])
    await_healthy(*cluster)
    DiskStore.put_many = count_batch
    drive = next(it for it in cluster.drives if lost.issubset(it.blocks))
    delete([drive], lambda block, _: block in lost)
    for machine in cluster:
        machine.ask("audit")
    until(lambda: lost.issubset(drive.blocks), "they are back")
    assert len(batches) < len(lost) / 8


def test_repair_does_not_pause_when_more_is_missing_than_its_queue_holds(folder):
    cluster, compare = start(folder, [0, 0], cluster__replicas="2"), DiskDiff.compare
    lost = store_tree(a := cluster[0], [os.urandom(999) for _ in range(200)])
    await_healthy(*cluster)
    resync_queue.MAX_TRACKED_BLOCKS = resync.REFILL_BLOCKS = 10
    DiskDiff.compare = lambda *args: gevent.sleep(2) or compare(*args)
    delete(a.drives, lambda block, _: block in lost)
    a.ask("audit")
    gevent.sleep(2 * len(lost) / 10 + 10)
    assert lost.issubset(a.system.blocks)


def test_repair_does_not_make_a_hard_disk_seem_hung(folder):
    def seek_and_write(file, *args, **options):
        if file.path.startswith(str(new.path)):  # one arm, 8 ms for each new file
            arm[0] = max(arm[0], LOOP.time) + 0.008
            threads.block(arm[0] - LOOP.time)
        write(file, *args, **options)

    cluster, arm, write = start(folder, [1]), [0.0], NewFile.write
    blocks = store_tree(a := cluster[0], [os.urandom(999) for _ in range(1000)])
    gevent.sleep(10)
    NewFile.write = seek_and_write
    new = cluster.add_drive(a)
    a.reload()
    for _ in range(150):
        gevent.sleep(0.2)
        assert not a.call(lambda: any(it.stalled_s for it in a.engine.disk_manager.disks.disks))
    assert blocks.issubset(new.blocks)


def test_status_is_not_healthy_while_known_losses_wait_for_the_rebalancer(folder):
    cluster, _ = large_store(folder, [2])
    put(a := cluster[0], "key", content := leaves(1))
    gevent.sleep(9)
    with Gate(DiskManager, "_balance"):
        delete(a.drives[-1:], lambda block, _: block == block_of(content))
        a.ask("audit", wait=True)
        for _ in range(5):
            assert verdict(a) != "healthy"
            gevent.sleep(1)
    await_healthy(a)
    assert block_of(content) in a.drives[-1].blocks


def test_waiting_for_a_disk_costs_nothing(folder):
    cluster, work = large_store(folder, [2])
    a = cluster[0]
    a.pull(drive := a.drives[-1])
    gevent.sleep(9)
    blocks = store_tree(a, [dense_leaf(999) for _ in range(40)])
    gevent.sleep(60)
    work.clear()
    gevent.sleep(60)
    assert work["index rows"] < len(blocks)
    a.insert(drive)
    until(lambda: blocks.issubset(drive.blocks), "it has them all")


def test_an_unreadable_root_causes_a_walk_only_once_it_is_back(folder):
    cluster, work = large_store(folder, [0])
    root = store(a := cluster[0], leaves(2)).cid
    gevent.sleep(10)
    content = a.call(lambda: a.engine.local.read_small([root.multihash], memoryview(bytearray(2**21)))[0])
    delete(cluster.drives, lambda block, _: block == root.multihash)
    begin_walk(a)
    gevent.sleep(30)
    work.clear()
    for _ in range(3):
        pass_time(HOUR_S + 60)
    assert not work["walks"] and a.engine.audit.report.unreadable
    a.call(lambda: a.engine.local.put(root.multihash, memoryview(content)))
    pass_time(HOUR_S + 60)
    until(lambda: not a.engine.audit.report.unreadable, "it has walked")


def test_removed_content_is_not_lost_beside_a_real_loss(folder):
    def lose(content):
        delete(cluster.drives, lambda block, _: block == block_of(content))
        a.call(lambda: a.engine.local.have([block_of(content)]))
        gevent.sleep(4)

    cluster, _ = large_store(folder, [0], cluster__replicas="1", cluster__write_quorum="1")
    put(a := cluster[0], "kept", kept := leaves(1))
    put(a, "removed", removed := leaves(1))
    gevent.sleep(5)
    lose(kept)
    until(lambda: verdict(a) == "lost", "the loss is known")
    remove(a, "removed")
    with Gate(LiveSet, "walk"):
        lose(removed)
        gevent.sleep(10)
        counts = a.engine.audit.diff.counts
        assert (counts.lost_blocks, counts.silent_blocks) == (1, 1)
        assert verdict(a) == "lost" and len(a.ask("status").lost_pins) == 1
    until(lambda: not a.engine.audit.diff.counts.silent_blocks, "the walk has decided")
    assert a.engine.audit.diff.counts.lost_blocks == 1


def test_all_writes_without_a_disk_are_counted(folder):
    (a,), _ = large_store(folder, [2])
    a.pull(a.drives[-1])
    gevent.sleep(20)
    before = a.engine.disk_manager.short_blocks
    for number in range(80):
        put(a, f"key{number}", dense_leaf(999))
        gevent.sleep(15 * (number % 20 == 19))
    until(lambda: a.engine.disk_manager.short_blocks == before + 80, "they are counted")


def test_forgetting_a_disk_does_not_wait_for_a_long_search(folder):
    (a,) = start(folder, [3])
    a.pull(a.drives[-1])
    gevent.sleep(9)
    (bay,) = (it.path for it in a.ask("disks") if it.state != "ok")
    with Gate(MemberHandlers, "_of_disk"):
        said = str(a.cli("disk", "forget", bay))
    assert "Do not erase" in said and "drain --cancel" in said and "forgot the disk" in said
