"""Large records on real file systems: full disks, preallocation and power cuts."""

import contextlib
import errno
import random

import pytest

from devtools.harness import loop_disk
from devtools.harness.slow_disk import SlowDisk
from p2pfs.base import linux
from p2pfs.disks.datadir import Packing
from p2pfs.disks.packs import appender
from tests.contract.deletion import delete
from tests.fault.small_disk import fill
from tests.unit.disks.packs.large_disk import LARGE, SIZES, allocated_bytes, settle
from tests.unit.disks.packs.packed_disk import PackedDisk

pytestmark = pytest.mark.trouble
MIB = 2**20


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def disk(request, tmp_path):
    options = ["-m0", "-b4096"] if request.param == "ext4" else []
    size = 512 if request.param == "btrfs" else 300  # a smaller Btrfs has no room for large extents
    try:
        with loop_disk.disk(tmp_path, request.param, size * MIB, *options) as mounted:
            disk = PackedDisk(mounted, index_path=str(tmp_path / "index.sqlite"))
            yield disk
            disk.store.abandon()
    except loop_disk.NoDisk as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("sizes", [[MIB], [200_000], [MIB, 200_000, 60_000]], ids=["holes", "no holes", "mixed"])
def test_removals_free_space_on_a_full_disk(disk, sizes):
    batches = [disk.put(4, size) for _ in range(10 * MIB // sum(sizes)) for size in sizes]
    disk.restart()
    disk.compact()
    fill(disk.folder)
    disk.delete([block for it in batches for block in it[::2]])
    for _ in range(2):
        disk.compact()
    for _ in range(16):
        disk.put(1, MIB)
    disk.check()


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_no_preallocated_space_is_left(disk, how, monkeypatch):
    monkeypatch.setattr(appender, "MAX_PREALLOCATED_SHARE", 1 / 16)
    disk.put(2, LARGE)
    disk.restart(how)
    assert allocated_bytes(disk) < disk.pack_bytes + 65536


@pytest.mark.parametrize(("packing", "sizes"), [(Packing.ALL, (4, 200_000)), (Packing.SMALL, (16, 50_000))])
def test_a_full_pack_takes_no_more_than_its_size(disk, packing, sizes):
    disk.store.packs.packing = packing
    for _ in range(40):
        disk.put(*sizes)
    disk.store.close()
    assert allocated_bytes(disk) < disk.pack_bytes + MIB


def test_the_scrub_keeps_the_stamp_of_a_pack_with_holes(disk):
    disk.delete(disk.put(6, LARGE)[::2])
    disk.restart()
    states = dict(disk.store.index.packs.states)
    assert not disk.scrub() and disk.store.index.packs.states == states
    assert all(map(disk.store.packs.removals.contents, states))


def test_power_cuts(tmp_path, monkeypatch):
    monkeypatch.setattr(appender, "MAX_PACK_BYTES", 0)
    monkeypatch.setattr(appender, "PACK_BYTES", 2 * MIB)
    with contextlib.closing(SlowDisk(tmp_path / "drive", 2**30, 0.0, 1e12, True)) as drive:
        try:
            drive.start()
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        index, rng, removed = tmp_path / "index.sqlite", random.Random(1), {}
        disk = PackedDisk(drive.path, index_path=str(index))
        try:
            for turn in range(6):
                for size in rng.sample(SIZES, 5):
                    disk.put(2, size)
                disk.store.index.flush()
                for step in (settle, PackedDisk.compact, id)[turn % 3 :]:
                    for block in rng.sample([*disk.blocks], 2):
                        assert delete(disk.store, block)
                        removed[block] = disk.blocks.pop(block)
                    step(disk)
                drive.cut_power(turn, kept=0.5)
                disk.store.index._disconnect()
                drive.remount()
                if turn % 2:
                    index.unlink()
                disk.open()
                for block in [*removed][-4:]:  # a header without its block would pass for it
                    disk.blocks[block] = removed.pop(block)
                    disk.store.put(block, disk.blocks[block])
                assert not disk.unreadable()
        finally:
            disk.store.abandon()


@pytest.mark.parametrize("disk", ["btrfs"], indirect=True)
@pytest.mark.parametrize("large", [0, 1], ids=["cached", "direct"])
def test_no_write_makes_an_extent_that_the_reserve_cannot_move(disk, large):
    blocks = disk.new(large, MIB) | disk.new(165, 200_000)
    disk.store.put_many([*blocks.items()])
    disk.blocks |= blocks
    disk.restart()
    disk.compact()
    fill(disk.folder)
    before = loop_disk.used(disk.folder)
    disk.delete([*blocks][1::10])
    for _ in range(2):
        disk.compact()
    assert before - loop_disk.used(disk.folder) > 2 * MIB
    disk.check()


def test_large_blocks_are_compacted_on_a_full_disk_that_cannot_punch(disk, monkeypatch):
    def refuse(*args):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(linux, "punch_hole", refuse)
    blocks = disk.put(15, MIB)
    disk.restart()
    fill(disk.folder)
    disk.delete(blocks[::5])
    for _ in range(2):
        disk.compact()
    assert disk.pack_bytes < 13 * MIB
    disk.check()
