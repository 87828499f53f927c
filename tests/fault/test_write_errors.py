"""Small blocks on a thinly provisioned disk, whose writes fail only when the kernel writes them back."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from devtools.chaos.drives import fill
from devtools.harness import loop_disk
from p2pfs.disks.datadir import sync_file_system
from tests.unit.disks.packs.packed_disk import PackedDisk


@pytest.fixture
def thin_disk(tmp_path):
    """Yield the mount point, and a file that takes the disk's backing store away when it is filled."""
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "none", tmp_path]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("takes root")
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", "--lazy", tmp_path], check=True)
        try:
            # With the 1 KiB blocks of so small a disk, ext4 refuses the whole page of a failed one until a remount.
            disk = stack.enter_context(loop_disk.disk(tmp_path, "ext4", 64 << 20, "-b4096"))
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        yield disk, tmp_path / "ballast"


def test_records_that_only_the_page_cache_has_are_not_adopted(thin_disk, monkeypatch):
    """The process ends between a write and its sync, and another program's sync takes the error."""
    folder, ballast = thin_disk
    disk = PackedDisk(folder, index_path=":memory:")
    disk.put(1)
    sync_file_system(str(folder))
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", lambda fd: None)
        unsynced = disk.put(8, 60_000)
    fill(ballast)
    assert subprocess.run(["sync", *disk.packs], capture_output=True, check=False).returncode
    ballast.unlink()
    with pytest.raises(OSError, match=r"No space|Input/output"):
        sync_file_system(str(folder))
    disk.restart("kill")
    assert None not in disk.store.put_many([(block, disk.blocks[block]) for block in unsynced])
    for path in disk.packs:
        drop_from_cache(path)
    assert not disk.unreadable()


def test_a_failed_append_costs_no_earlier_record(thin_disk):
    folder, ballast = thin_disk
    disk = PackedDisk(folder, index_path=":memory:")
    disk.put(3)
    sync_file_system(str(folder))
    fill(ballast)
    assert all(isinstance(it, Exception) for it in disk.store.put_many(list(disk.new(8, 60_000).items())))
    ballast.unlink()
    drop_from_cache(disk.packs[0])
    assert not disk.unreadable()


def drop_from_cache(path: Path) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
