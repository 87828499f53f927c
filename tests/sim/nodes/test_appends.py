"""Large blocks in the packs of a node's disks: how they are written, read, repaired and freed."""

import itertools
import os
import time

import gevent
import pytest

from devtools.sim.cluster import until
from devtools.sim.drives import DRIVES
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.packs import page_ranges
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.disks.set import pack_walk
from p2pfs.metadata_copy.disk_copy import MetadataCopy
from p2pfs.repair import resync_queue
from p2pfs.repair.stripes.stripe_repair import StripeRepair
from tests.sim.nodes.clusters import LEAF_BYTES, collect, leaves, read, start, store, store_files

pytestmark = pytest.mark.trouble


def counting(owner, name):
    calls, real = [], getattr(owner, name)
    setattr(owner, name, lambda *args, **options: (calls.append(args), real(*args, **options))[1])
    return calls


def test_a_run_takes_one_read_on_each_disk_that_has_its_leaves(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="2+2", cluster__replicas="3")
    store(a, content := leaves(8))
    cluster.settle()
    assert not [path for it in a.drives for path in it.path.glob("blocks/*/*")]
    reads = counting(page_ranges, "read")
    assert read(a, "file") == content
    assert len(reads) == 2


@pytest.mark.parametrize("count", [1, 3, 4])
def test_the_pieces_the_root_and_the_map_are_written_with_the_last_leaves(folder, count):
    def put_many(store, blocks, *args, **options):
        begun.append(time.monotonic())
        gevent.sleep(1)
        return real(store, blocks, *args, **options)

    (a,) = cluster = start(folder, [4], cluster__parity="2+2", cluster__replicas="3")
    cluster.create_bucket("bkt")
    begun, real, DiskStore.put_many = [], DiskStore.put_many, put_many
    assert a.s3("PUT", "/bkt/key", content := leaves(count)).status == 200
    assert len(begun) >= 4 + 3 and max(begun) - min(begun) < 1
    assert a.s3("GET", "/bkt/key").body == content


def test_removed_blocks_free_their_space_without_being_copied(folder):
    (a,) = cluster = start(folder, [2])
    store(a, kept := leaves(8), "kept")
    store(a, leaves(8), "removed")
    cluster.settle()
    free_bytes, appends = [it.free_bytes for it in a.bays.values()], counting(PackFolder, "append")
    a.ask("remove", "removed")
    collect(a)
    gevent.sleep(10)
    assert [it.free_bytes - len(kept) for it in a.bays.values()] == free_bytes
    assert not appends and read(a, "kept") == kept


def test_a_drain_copies_large_blocks_in_their_order_and_reads_them_in_runs(folder):
    pack_walk.MIN_MOVES = 1
    (a,) = cluster = start(folder, [3])
    store(a, content := leaves(48))
    cluster.settle()
    bay, drive = next(iter(a.bays.items()))
    in_order, copied = sorted(drive.blocks, key=lambda it: drive.copy_of(it).offset), []
    DRIVES.observers.append(lambda _, block, is_added: is_added and copied.append(in_order.index(block) // 8))
    reads = counting(page_ranges, "read")
    a.cli("disk", "drain", "--wait", bay)
    assert len(copied) == len(in_order) and all(x <= y for x, y in itertools.pairwise(copied))
    assert len(reads) <= len(in_order) / 4
    until(lambda: not [*drive.path.glob("packs/*.pack")], "its packs are gone")
    assert read(a, "file") == content


def test_steady_writes_do_not_update_the_copy_of_the_metadata_each_second(folder):
    def write():
        for number in range(100):
            store(a, os.urandom(100), str(number))
            gevent.sleep(0.1)

    (a,) = cluster = start(folder, [3])
    store(a, b"first")
    cluster.settle()
    updates = counting(MetadataCopy, "update")
    write()
    assert len(updates) <= 2 * 3
    gevent.sleep(2)
    assert all(any(b'"99"' in it.read_bytes() for it in drive.path.glob("metadata/cat*")) for drive in a.bays.values())


def positions_of_new_blocks(drives):
    """Return a list that gets, for each block that is written, the place of its stripe in the order of the store."""
    def note(_, block, is_added):
        if is_added and block in numbers:
            order.append(numbers[block])

    numbers, order = {}, []
    for drive in drives:
        large = [it for it in drive.blocks if drive.copy_of(it).size >= LEAF_BYTES]
        numbers |= {it: at for at, it in enumerate(sorted(large, key=lambda it: drive.copy_of(it).offset))}
    DRIVES.observers.append(note)
    return order


def replace_first_disk(cluster, machine):
    machine.stop()
    bay, drive = next(iter(machine.bays.items()))
    cluster.remove_drive(machine, drive)
    new = cluster.add_drive(machine)
    machine.start()
    until(lambda: machine.ask("forget_disk", str(bay)), "it is forgotten")
    cluster.settle()
    return new


def jumps(order):
    return sum(abs(after - before) > 48 for before, after in itertools.pairwise(order))


def test_a_lost_disk_is_rebuilt_in_the_order_of_the_packs(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="3+1")
    store(a, content := leaves(3 * 200))
    cluster.settle()
    order = positions_of_new_blocks(a.drives)
    runs, singles = counting(page_ranges, "read"), counting(PackFolder, "read")
    replace_first_disk(cluster, a)
    assert len(order) == 200 and jumps(order) <= 10
    assert len(runs) + len(singles) < 200, "each of the 600 blocks that are read would otherwise take two"
    assert read(a, "file") == content


def test_a_rebuild_in_order_passes_over_stripes_with_more_spare_blocks(folder):
    def begin(repair, jobs):
        if repair._queues[0]:
            spare_blocks.extend(it.plan.survival.disks for it in jobs)
        return real(repair, jobs)

    (a,) = cluster = start(folder, [6], cluster__parity="2+2", cluster__replicas="3")
    store(a, content := leaves(2 * 200))
    cluster.settle()
    a.stop()
    for _, drive in (lost := list(a.bays.items())[:2]):
        cluster.remove_drive(a, drive)
    spare_blocks, real, StripeRepair._start = [], StripeRepair._start, begin
    a.start()
    for bay, _ in lost:
        until(lambda bay=bay: a.ask("forget_disk", str(bay)), "it is forgotten")
    cluster.settle()
    assert set(spare_blocks) == {0}
    assert read(a, "file") == content


def test_a_corrupt_block_does_not_spoil_a_rebuild_in_order(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="2+2", cluster__replicas="3")
    store(a, content := leaves(2 * 64))
    cluster.settle()
    drive = list(a.bays.values())[1]
    for copy in [it for it in map(drive.copy_of, drive.blocks) if it.size >= LEAF_BYTES][::32]:
        with copy.path.open("r+b") as file:
            file.seek(copy.offset + 1000)
            file.write(b"rot")
    new = replace_first_disk(cluster, a)
    assert sum(size >= LEAF_BYTES for size in new.blocks.values()) == 64
    assert read(a, "file") == content


def test_a_drain_moves_stripes_in_the_order_of_the_packs(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="2+1")
    store(a, content := leaves(2 * 260))
    cluster.settle()
    bay, drive = next(iter(a.bays.items()))
    order = positions_of_new_blocks([drive])
    a.cli("disk", "drain", "--wait", bay)
    assert len(order) > 150 and jumps(order) <= 10
    assert read(a, "file") == content


def test_a_batch_of_small_files_is_read_in_the_order_of_each_disk(folder):
    (a,) = start(folder, [4])
    files = store_files(a, folder, "notes", 120)
    reads = counting(PackFolder, "read")
    a.ask("get", "notes", folder / "back")
    assert all((folder / "back" / path.partition("/")[2]).read_bytes() == data for path, data in files.items())
    assert len(reads) < len(files) / 4


def test_the_files_of_a_directory_do_not_wait_for_each_others_syncs(folder):
    def put_many(*args, **options):
        gevent.sleep(1)
        return real(*args, **options)

    (a,) = start(folder, [4], cluster__parity="2+2", cluster__replicas="3")
    (source := folder / "photos").mkdir()
    for number in range(12):
        (source / str(number)).write_bytes(leaves(2))
    begin, real, DiskStore.put_many = time.monotonic(), DiskStore.put_many, put_many
    a.ask("store", source)
    assert time.monotonic() - begin < 6
    assert all(read(a, f"photos/{it.name}") == it.read_bytes() for it in source.iterdir())


@pytest.mark.parametrize("tracked", [100, 50_000])
def test_a_new_member_fetches_small_blocks_in_the_order_of_the_packs(folder, tracked):
    resync_queue.MAX_TRACKED_BLOCKS = tracked
    (a,) = cluster = start(folder, [1], cluster__write_quorum="1")
    store_files(a, folder, "notes", 1500)
    cluster.settle()
    (drive,), batches = a.bays.values(), counting(DiskStore, "read_packed")
    b = cluster.add_machine(1)
    until(lambda: next(iter(b.bays.values())).blocks.keys() >= drive.blocks.keys(), "it has all blocks")
    offsets = [sorted(drive.copy_of(it).offset for it in blocks) for _, blocks in batches]
    adjacent = sum(after - before < 3000 for it in offsets for before, after in itertools.pairwise(it))
    assert adjacent > 1500 / 2, adjacent
    cluster.settle()
