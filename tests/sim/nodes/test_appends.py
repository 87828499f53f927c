"""Large blocks in the packs of a node's disks: how they are written, read, repaired and freed."""

import itertools
import os

import gevent
import pytest

from devtools.sim.cluster import until
from devtools.sim.drives import DRIVES
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.disks.packs import page_ranges
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.disks.set import pack_walk
from p2pfs.metadata_copy.disk_copy import MetadataCopy
from tests.sim.nodes.clusters import collect, leaves, read, start, store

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


def test_the_pieces_of_a_last_leaf_are_written_with_the_other_leaves(folder):
    def put_many(*args, **options):
        events.append("begin")
        gevent.sleep(1)
        events.append("end")
        return real(*args, **options)

    (a,) = start(folder, [4], cluster__parity="2+2", cluster__replicas="3")
    events, real, LocalStripes.put_many = [], LocalStripes.put_many, put_many
    store(a, content := leaves(3))
    assert events == ["begin", "begin", "end", "end"] and read(a, "file") == content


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
