"""Nodes with several disks that are added, lost or moved."""

import os

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.machines import MIB
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    Moves,
    await_disk,
    await_healthy,
    block_of,
    leaves,
    read,
    start,
    store,
    survival,
)


def store_files(machine, name, count=20):
    """Store a directory of small files, and return a function that checks them."""
    files = {str(number): os.urandom(2000) for number in range(count)}
    (folder := machine.folder / name).mkdir()
    for file, content in files.items():
        (folder / file).write_bytes(content)
    machine.ask("store", folder)
    return lambda: all(read(machine, f"{name}/{file}") == content for file, content in files.items())


def blocks(*drives):
    return sorted(block for drive in drives for block in drive.blocks)


def test_one_machine_takes_disks_survives_the_loss_of_one_and_finds_it_at_another_path(folder):
    (a,) = cluster = start(folder, [0])
    is_readable, twice = store_files(a, "old"), sorted(2 * blocks(a.system))
    first, *others = drives = [cluster.add_drive(a) for _ in range(3)]
    a.reload()
    until(lambda: blocks(*drives) == twice and not blocks(a.system), "the blocks move")
    bay = a.bay_of(first)
    a.pull(first)
    assert is_readable()
    until(lambda: blocks(*others) == twice, "the other disks have every block")
    await_disk(a, bay, "missing")
    is_readable, twice = store_files(a, "new"), blocks(*others)
    assert os.listdir(bay) == []
    a.bays[first.path] = a.bays.pop(bay)
    a.reload()
    await_disk(a, first.path, "ok")
    until(lambda: blocks(*drives) == twice, "the surplus copies are removed")
    cluster.settle()
    assert is_readable()


def test_a_cluster_refills_a_lost_disk(folder):
    a, b, c = cluster = start(folder, [2, 0, 0])
    store_files(a, "files", 40)
    cluster.settle()
    lost, kept = a.bays.values()
    a.pull(lost)
    until(lambda: all(blocks(kept, b.system, c.system).count(it) >= 2 for it in lost.blocks), "the refill")
    assert lost.blocks.keys() & kept.blocks.keys()


def test_second_copies_stay_while_a_new_member_is_full(folder):
    (a,) = cluster = start(folder, [2])
    store_files(a, "files")
    twice, b = blocks(*a.drives), cluster.add_machine(storage__max_size="1")
    gevent.sleep(5)
    pass_time(HOUR_S)
    assert blocks(*a.drives) == twice
    del b.options["storage.max_size"]
    b.reload()
    until(lambda: blocks(*a.drives) == blocks(b.system) == twice[::2], "there is one copy on each node", 90)


def test_disks_get_their_shares_by_size(folder):
    (a,) = cluster = start(folder, [0], cluster__replicas="1")
    store_files(a, "files", 400)
    before, small, large = blocks(a.system), cluster.add_drive(a, 64 * MIB), cluster.add_drive(a, 192 * MIB)
    a.reload()
    until(lambda: not a.system.blocks, "the blocks move")
    assert 50 < len(small.blocks) < 150 and blocks(small, large) == before


def test_replicas_that_stood_in_for_a_full_member_are_replaced_soon_after_their_disk_is_lost(folder):
    """Their holder does not miss them, because they are not its own."""
    a, b, c = start(folder, [2, 0, 0])
    b.system.ballast_bytes = b.system.size_bytes
    store_files(a, "files")
    gevent.sleep(20)
    lost, kept = a.bays.values()
    a.pull(lost)
    until(lambda: all(blocks(kept, c.system).count(it) == 2 for it in lost.blocks), "the refill", 30)


def bays_with(machine, block):
    return [str(bay) for bay, drive in machine.bays.items() if block in drive.blocks]


def test_two_draining_disks_replace_two_copies_with_two(folder):
    (a,) = cluster = start(folder, [8])
    store(a, content := leaves(2), parity="2+1")
    cluster.settle()
    block = block_of(leaf := content[:LEAF_BYTES])
    a.call(lambda: a.engine.stripes.here.put_replicas(block, memoryview(leaf), 2))  # as a running store does
    bays, moves = bays_with(a, block), Moves()
    assert len(bays) == 2
    with Gate(a.engine.audit.horizon, "advance"):
        until(lambda: {a.ask("drain_disk", it).mode for it in bays} == {"drained"}, "they are drained")
    assert moves.written.count((a.name, block)) == 2


def test_the_audit_finds_a_second_copy_of_a_striped_leaf_on_another_disk(folder):
    (a,) = cluster = start(folder, [4])
    store(a, content := leaves(2), parity="2+1")
    cluster.settle()
    pass_time(HOUR_S + MINUTE_S)
    gevent.sleep(20)
    block = block_of(leaf := content[:LEAF_BYTES])
    a.call(lambda: a.engine.stripes.here.put_replicas(block, memoryview(leaf), 2))  # as a store that is cut off does
    assert len(bays_with(a, block)) == 2
    for _ in range(4):
        pass_time(HOUR_S + MINUTE_S)
        gevent.sleep(15)
    assert len(bays_with(a, block)) == 1


@pytest.mark.parametrize("parity", [None, "2+1"])
def test_a_restore_replaces_the_copies_that_a_disk_has_lost_meanwhile(folder, parity):
    (a,) = cluster = start(folder, [4])
    cid = store(a, leaves(8) + b"tail" * 99, parity=parity).cid
    a.ask("remove", "file")
    gevent.sleep(20)
    delete([next(it for it in a.drives if cid.multihash in it.blocks)], lambda *_: True)
    with Gate(a.engine.audit.passes, "run"):
        a.ask("restore", "file")
        assert survival(cluster, cid).disks == 1


@pytest.mark.parametrize(("disks", "replicas"), [([3, 0], 3), ([3, 1], 4), ([0, 2, 0], 4)])
def test_the_replicas_for_which_there_is_no_node_go_where_there_are_disks(folder, disks, replicas):
    cluster = start(folder, disks, cluster__replicas=str(replicas))
    cluster.settle()
    store_files(cluster[0], "files")
    assert blocks(*cluster.drives) == sorted(replicas * [*{*blocks(*cluster.drives)}])


@pytest.mark.parametrize(("disks", "replicas", "parity", "losses"), [
    ([2, 2], "3", "off", 2), ([2, 2, 2], "4", "off", 3), ([2, 2, 2], "3", "2+3", 3), ([4, 2], "2", "2+2", 2),
])
def test_a_node_takes_over_the_second_copies_of_a_forgotten_disk(folder, disks, replicas, parity, losses):
    a, *_, b = cluster = start(folder, disks, cluster__replicas=replicas, cluster__parity=parity)
    cluster.settle()
    cids = [store(a, os.urandom(999), str(it)).cid for it in range(24)]
    cluster.settle()
    (bay, drive), before = next(iter(b.bays.items())), blocks(*a.drives)
    cluster.remove_drive(b, drive)
    gevent.sleep(30)
    assert blocks(*a.drives) == before, "the disk may come back"
    with Gate(a.engine.disk_manager, "_balance") as planning:
        b.ask("forget_disk", str(bay))
        b.reload()
        planning.wait()
        assert any("a is still checking" in it for it in a.ask("status").reasons)
    await_healthy(*cluster)
    assert blocks(*cluster.drives) == sorted((losses + 1) * [it.multihash for it in cids])


def unplug_after_small_files(cluster, node, **options):
    """Return the path of the disk that the node has lost."""
    cluster.settle()
    for number in range(30):
        store(cluster[0], os.urandom(999), str(number), **options)
    cluster.settle()
    bay, drive = next(iter(node.bays.items()))
    cluster.remove_drive(node, drive)
    gevent.sleep(30)
    return str(bay)


def test_status_waits_for_the_copies_of_a_parity_that_only_a_store_has_asked_for(folder):
    a, b = cluster = start(folder, [4, 2])
    path = unplug_after_small_files(cluster, b, parity="2+2")
    with Gate(a.engine.disk_manager, "_balance") as planning:
        b.ask("forget_disk", path)
        b.reload()
        planning.wait()
        assert any("a is still checking" in it for it in a.ask("status").reasons)


def test_a_node_notices_that_two_peers_have_swapped_their_numbers_of_disks(folder):
    _, b, c = cluster = start(folder, [3, 2, 1], cluster__replicas="3", cluster__parity="2+3")
    path = unplug_after_small_files(cluster, b)
    cluster.add_drive(c)
    b.ask("forget_disk", path)
    b.reload()
    c.reload()
    gevent.sleep(90)
    copies = blocks(*cluster.drives)
    assert min(map(copies.count, copies)) == 4


def test_drain_and_status_count_the_copies_that_parity_asks_for(folder):
    a, b = cluster = start(folder, [4, 2], cluster__parity="2+2")
    cluster.settle()
    assert "should keep blocks on 2 disks" in b.cli("disk", "drain", str(next(iter(b.bays))), code=9).err
    unplug_after_small_files(cluster, b)
    assert any("too few of its disks work" in it for it in a.ask("status").reasons)


def test_a_restart_remembers_the_new_disk_of_a_dead_member(folder):
    a, b = cluster = start(folder, [3, 1], cluster__replicas="4")
    gevent.sleep(20)
    cluster.add_drive(b)
    b.reload()
    gevent.sleep(40)
    store_files(a, "files")
    moves = Moves()
    a.crash()
    b.crash()
    a.start()
    gevent.sleep(40)
    assert not moves.written
