"""The index is on another disk than its packs, so a power cut can take back the changes of only one of them."""

import contextlib
import os

import pytest

from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import SlowDisk
from tests.contract.deletion import delete
from tests.unit.disks.packs.packed_disk import PackedDisk

pytestmark = pytest.mark.trouble


@pytest.fixture
def system_disk(tmp_path):
    with contextlib.closing(SlowDisk(tmp_path / "system", 2**30, 0.0, 1e12, True)) as drive:
        try:
            yield drive.start()
        except NoDisk as error:
            pytest.skip(str(error))


def test_a_record_that_was_found_again_stays_found(system_disk, tmp_path):
    (folder := tmp_path / "disk").mkdir()
    disk = PackedDisk(folder, index_path=str(system_disk.path / "index.sqlite"))
    blocks, (pack,) = disk.put(10), disk.packs
    unmarked = pack.read_bytes()
    assert all(delete(disk.store, it) for it in blocks)
    disk.store.index.flush()
    os.sync()
    pack.write_bytes(unmarked)  # a crash has undone the marks
    os.utime(pack, (0, 0))
    disk.scrub()
    assert not disk.unreadable()  # so other disks may now give up their copies

    system_disk.cut_power()
    disk.store.abandon()
    system_disk.remount()
    disk.open()
    try:
        assert not disk.unreadable()
    finally:
        disk.store.abandon()
