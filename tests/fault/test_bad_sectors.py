"""Damage below a real file system, whose page cache still has the good bytes."""

import contextlib
import os
from pathlib import Path

import pytest

from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import FILE_SYSTEMS, SlowDisk
from p2pfs import errors
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.disks.packs import pack_check
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.unit.disks.packs.packed_disk import PackedDisk
from tests.unit.disks.set.machine import Machine

pytestmark = pytest.mark.trouble
BUFFER = new_buffer()
SLOW_S = 0.15
SIZES = pytest.mark.parametrize("size", [1000, 70_001, 2**20], ids=["record", "odd file", "leaf"])


@pytest.fixture(params=FILE_SYSTEMS)
def drive(tmp_path, request):
    with contextlib.closing(SlowDisk(tmp_path / "disk0", 2**30, 0.0, 1e12, file_system=request.param)) as drive:
        try:
            yield drive.start()
        except NoDisk as error:
            pytest.skip(str(error))


@pytest.fixture
def disk(drive, tmp_path):
    disk = PackedDisk(drive.path, index_path=str(tmp_path / "index.sqlite"))
    yield disk
    disk.store.abandon()


def evict(path):
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def test_the_scrub_of_a_pack_reads_the_device_once(drive, disk):
    blocks = disk.put(6000, 462)  # eight records to a sector
    assert not disk.unreadable()
    before = drive.counts()
    assert not disk.scrub()
    assert drive.counts().since(before).read_bytes == disk.pack_bytes
    drive.overwrite_sector(disk.packs[0], 4096 * 300)
    assert disk.scrub() == set(blocks[2400:2408]) == disk.unreadable()


@SIZES
def test_verify_reads_the_device(drive, disk, size):
    (block,) = disk.put(1, size)
    assert disk.store.verify(block, BUFFER) == size and not disk.unreadable() and not disk.unreadable()
    drive.overwrite_sector(disk.record(block).path, size - 1)
    with pytest.raises(errors.Corrupt):
        disk.store.verify(block, BUFFER)
    assert not disk.store.has(block)


@SIZES
@pytest.mark.parametrize("is_new", [False, True])
def test_a_drain_keeps_a_copy_whose_successor_is_good_only_in_the_cache(drive, tmp_path, monkeypatch, size, is_new):
    def rot(*args):
        for copy in machine.copies(block):
            if copy.folder == drive.path:
                copy.read()
                drive.overwrite_sector(copy.path, size - 1)
        return remove(*args)

    with contextlib.closing((machine := Machine(tmp_path, 2)).store):
        block = multihash(SHA2_256, data := memoryview(b"x" * size))
        for path in machine.paths[is_new:]:
            machine.disk(path).store.put(block, data)
        machine.disks.drain(str(machine.paths[1]))
        remove = machine.remove
        monkeypatch.setattr(machine, "remove", rot)
        assert machine.rebalance([block]) == 1
        assert machine.disk(machine.paths[1]).store.has(block)


def test_compaction_keeps_a_record_whose_successor_is_good_only_in_the_cache(drive, disk, monkeypatch):
    def garble(folder, pack, offset, records, append=PackFolder.append):
        append(folder, pack, offset, records)
        monkeypatch.undo()
        drive.overwrite_sector(Path(folder.path(pack)), offset + 4096)

    disk.delete(disk.put(100, 462)[::2])
    monkeypatch.setattr(PackFolder, "append", garble)
    disk.compact()
    assert not disk.unreadable()
    disk.scrub(), disk.compact()
    assert not disk.unreadable()


def test_a_put_replaces_a_record_that_is_good_only_in_the_cache(drive, disk):
    disk.put(100, 462)
    drive.overwrite_sector(disk.packs[0], 4096)
    assert sum(it is not None for it in disk.store.put_many(list(disk.blocks.items()))) == 8
    assert not disk.scrub() and not disk.unreadable()


@pytest.mark.parametrize("finder", ["scrub", "read"])
def test_a_slow_bad_sector_of_a_pack_is_remembered(drive, disk, monkeypatch, finder):
    blocks = disk.put(6000, 462)
    drive.break_sector(disk.packs[0], 4096 * 300, SLOW_S)
    evict(disk.packs[0])
    monkeypatch.setattr(pack_check, "MIN_RETRY_S", 0)
    if finder == "read":
        with pytest.raises(errors.Corrupt):
            disk.store.read(blocks[2400], BUFFER)
    disk.scrub()
    failed_reads = drive.counts().failed_reads
    assert failed_reads <= (2 if finder == "scrub" else 3), "one finds it, which the kernel may repeat; one confirms"
    for _ in range(3):
        evict(disk.packs[0])
        disk.scrub(), disk.compact()
        assert disk.unreadable() == set(blocks[2400:2408])
    monkeypatch.setattr(pack_check, "MAX_RETRY_S", 0)
    disk.scrub(), disk.compact()
    assert disk.store.quarantined() == 1 and disk.unreadable() == set(blocks[2400:2408])
    assert drive.counts().failed_reads == failed_reads + 1, "a last try before the pack is given up"


def test_a_slow_fault_that_passes_costs_no_block(drive, disk, monkeypatch):
    blocks = disk.put(6000, 462)
    drive.break_sector(disk.packs[0], 4096 * 300, SLOW_S)
    assert disk.scrub() == set(blocks[2400:2408])
    drive.mend_sectors()
    monkeypatch.setattr(pack_check, "MAX_RETRY_S", 0)
    disk.scrub(), disk.compact()
    assert not disk.unreadable()


@pytest.mark.parametrize("can_move", [True, False])
def test_a_slow_bad_sector_of_a_file_is_remembered(drive, disk, can_move):
    (block,) = disk.put(1, 2**20)
    drive.break_sector(path := disk.record(block).path, 5000, SLOW_S)
    evict(path)
    if not can_move:
        (drive.path / "quarantine").rmdir(), (drive.path / "quarantine").touch()
    for read in (disk.store.read_unchecked, disk.store.read, disk.store.verify):
        with pytest.raises((errors.Corrupt, errors.NotFound)):
            read(block, BUFFER)
    assert drive.counts().failed_reads == 1


@SIZES
@pytest.mark.parametrize("drops_out", [False, True])
def test_unreadable_blocks_speak_against_a_disk_only_while_it_works(drive, disk, size, drops_out):
    (block,) = disk.put(1, size)
    assert disk.store.verify(block, BUFFER) == size
    drive.cut_power() if drops_out else drive.break_sector(disk.record(block).path, size - 1)
    with pytest.raises(errors.Corrupt):
        disk.store.verify(block, BUFFER)
    assert disk.store.take_damaged() == (0 if drops_out else 1, 0)


def test_a_file_stays_in_place_if_the_whole_disk_has_dropped_out(drive, disk, monkeypatch):
    (block,) = disk.put(1, 2**20)
    assert disk.store.verify(block, BUFFER) == 2**20
    moves = []
    monkeypatch.setattr(os, "rename", lambda *paths: moves.append(paths))  # in its memory, a file system still can
    drive.cut_power()
    with pytest.raises(errors.Corrupt):
        disk.store.verify(block, BUFFER)
    assert not moves
