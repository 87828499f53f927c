"""Packs on whole nodes: the upgrade, compaction, lost packs and indexes, and the order of a repair."""

import contextlib
import errno
import itertools
import os
import shutil
import sqlite3
from unittest import mock

import gevent
import pytest

from devtools.sim.cluster import Cluster, until
from devtools.sim.drives import DRIVES
from p2pfs.disks.packs import pack_format
from p2pfs.disks.packs.pack_store import Compaction
from p2pfs.disks.set import pack_walk
from tests.sim.nodes.clusters import ONE_COPY, collect, read, reasons, start, stop, store_files


def are_readable(machine, files):
    return all(read(machine, name) == data for name, data in files.items())


def found(drives, pattern):
    return [path for it in drives for path in it.path.glob(pattern)]


def test_an_upgraded_cluster_packs_only_after_the_command(folder):
    Cluster.has_packs = False
    a, _, c = cluster = start(folder, [0, 2, 0])
    files = store_files(a, folder, "old")
    cluster.settle()
    gevent.sleep(30)
    assert not found(cluster.drives, "packs") and "`p2pfs-cli disk upgrade`" in a.cli("doctor", code=None).out
    stop(c)
    result = a.cli("--json", "disk", "upgrade", code=1).json
    assert (len(result["upgraded"]), [*result["failed"]]) == (2, [c.name])
    c.start()
    cluster.settle()
    assert not found([c.system], "packs") and c.name in a.cli("disk", "upgrade").out
    files |= store_files(a, folder, "new")
    until(lambda: not found(cluster.drives, "blocks/*/*"), "all blocks are packed")
    assert all(are_readable(it, files) for it in cluster) and "disk upgrade" not in a.cli("doctor", code=None).out
    assert ['"version": 3' in it.read_text() for it in found(cluster.drives, "disk.*")] == [True] * 4


def test_a_data_dir_without_blocks_has_nothing_to_pack(folder):
    Cluster.has_packs = False
    (a,) = start(folder, [2])
    store_files(a, folder, "old")
    stop(a)
    with contextlib.closing(sqlite3.connect(a.system.path / "index/data_dir.sqlite")) as db, db:
        db.execute("UPDATE state SET first_unpacked = 0")  # as in the index of a version without packs
    a.start()
    a.cli("disk", "upgrade")
    until(lambda: "to pack" not in a.cli("--json", "status", code=None).out, "nothing is left to pack")


@pytest.mark.parametrize("disks", [0, 2])
def test_df_shows_what_compaction_then_frees(folder, disks):
    def pack_bytes():
        return sum(it.stat().st_size for it in found(cluster.drives, "packs/*.pack"))

    (a,) = cluster = start(folder, [disks], storage__gc_grace="1m")
    store_files(a, folder, "removed")
    removed_bytes, files = pack_bytes(), store_files(a, folder, "kept")
    a.ask("remove", "removed")
    until(lambda: a.ask("gc") and a.ask("room").reclaimable, "the garbage is collected", 300)
    assert a.ask("room").reclaimable == removed_bytes and "compaction can free" in a.cli("df").out
    until(lambda: not a.ask("room").reclaimable, "the packs are compacted")
    assert pack_bytes() == removed_bytes and are_readable(a, files)


@pytest.mark.parametrize("disks", [[0, 0], [2]], ids=str)
def test_a_deleted_pack_is_replaced_without_a_command(folder, disks):
    cluster = start(folder, disks)
    store_files(cluster[0], folder, "files")
    cluster.settle()
    drive = cluster.drives[-1]
    for pack in found([drive], "packs/*.pack"):
        pack.unlink()
    assert not drive.blocks
    until(lambda: len(drive.blocks) == 31, "its blocks are back", 120)


@pytest.mark.parametrize("disks", [0, 1])
def test_the_only_copies_are_readable_at_once_without_the_index(folder, disks):
    (a,) = start(folder, [disks])
    files = store_files(a, folder, "files")
    a.crash()
    shutil.rmtree(a.system.path / "index")
    a.start()
    assert are_readable(a, files)


def test_a_drain_goes_through_the_packs_in_order(folder):
    pack_walk.MIN_MOVES, pack_walk.WINDOWS_PER_STEP, pack_format.WINDOW_RECORDS = 1, 1, 10
    (a,) = cluster = start(folder, [3])
    files = store_files(a, folder, "files", 120)
    cluster.settle()
    bay, drive = next(iter(a.bays.items()))
    in_order, copied = sorted(drive.blocks, key=lambda it: drive.copy_of(it).offset), []
    DRIVES.observers.append(lambda _, block, is_added: is_added and copied.append(in_order.index(block) // 10))
    a.cli("disk", "drain", "--wait", bay)
    assert len(copied) == len(in_order) and all(x <= y for x, y in itertools.pairwise(copied))
    until(lambda: not found([drive], "packs/*.pack"), "its packs are gone")
    assert are_readable(a, files)


def test_few_inodes_show_in_df_doctor_and_the_metrics(folder):
    def statvfs(path):
        real = DRIVES.statvfs(path)
        return os.statvfs_result((*real[:5], 100_000, 77, 77, *real[8:])) if path == str(bay) else real

    (a,) = start(folder, [2])
    bay, os.statvfs = next(iter(a.bays)), statvfs
    gevent.sleep(3)
    assert [it.free_inodes for it in a.ask("room").disks] == [77, None]
    assert "100 % of its inodes" in a.cli("df").out
    assert f"{bay} has only 77 free inodes" in a.cli("doctor", code=1).out
    assert f'path="{bay}"}} 77' in a.ask("metrics")


def test_the_upgrade_names_a_disk_whose_marker_cannot_be_written(folder):
    Cluster.has_packs = False
    (a,) = start(folder, [2])
    (obstacle := (bay := next(iter(a.bays))) / "disk.copy.temp").mkdir()
    done = a.cli("disk", "upgrade", code=None)
    assert done.code and str(bay) in done.err and "disk upgrade" in a.cli("doctor", code=None).out
    store_files(a, folder, "files")
    assert not (bay / "packs").exists()
    obstacle.rmdir()
    a.cli("disk", "upgrade")


def test_a_repair_does_not_wait_for_the_removals_of_a_drain(folder):
    def on_change(_, block, is_added):
        if not is_added:
            fewest.append(min(sum(it in drive.blocks for drive in left) for it in blocks))

    pack_walk.MIN_MOVES = 1
    (a,) = cluster = start(folder, [4])
    store_files(a, folder, "files", 120)
    cluster.settle()
    (lost, *left), fewest = a.bays.values(), []
    blocks = {it for drive in left for it in drive.blocks}
    DRIVES.observers.append(on_change)
    a.pull(lost)
    a.cli("disk", "drain", "--wait", a.bay_of(left[0]))
    assert min(fewest) == 2


def test_status_names_a_compaction_that_keeps_failing(folder):
    def refuse(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (machine,) = start(folder, [0], **ONE_COPY)
    store_files(machine, folder, "kept")
    store_files(machine, folder, "removed")
    machine.ask("remove", "removed")
    with mock.patch.object(Compaction, "steps", refuse):
        collect(machine)
        until(lambda: "cannot be compacted" in reasons(machine), "it is reported", 400)
    until(lambda: "compacted" not in reasons(machine), "it is over", 200)
