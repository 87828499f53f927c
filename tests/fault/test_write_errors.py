"""Small blocks on a thinly provisioned disk, whose writes fail only when the kernel writes them back."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from devtools.chaos.drives import fill
from devtools.harness import loop_disk
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.protocol.wire import MAX_BLOCK
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.datadir import sync_file_system


@pytest.fixture
def thin_disk(tmp_path):
    """Yield the mount point, and a file that takes the disk's backing store away when it is filled."""
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "none", tmp_path]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("takes root")
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", "--lazy", tmp_path], check=True)
        try:
            disk = stack.enter_context(loop_disk.disk(tmp_path, "ext4", 64 << 20))
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        yield disk, tmp_path / "ballast"


def test_the_log_outlives_a_write_error_that_another_sync_has_reported(thin_disk):
    disk, ballast = thin_disk
    blocks = {multihash(SHA2_256, data): memoryview(data) for data in (os.urandom(60_000) for _ in range(8))}
    store = DiskStore(disk)
    try:
        assert None not in store.put_many(list(blocks.items()))
        fill(ballast)
        subprocess.run(["sync", *disk.glob("blocks/*/*")], capture_output=True, check=False)
        ballast.unlink()
        with pytest.raises(OSError, match=r"No space|Input/output"):
            sync_file_system(str(disk))
    finally:
        store.close()
    assert os.listdir(disk / "recent"), "the only good copy"

    DiskStore(disk).close()
    for path in disk.glob("blocks/*/*"):
        drop_from_cache(path)
    with contextlib.closing(DiskStore(disk)) as store:
        buffer = memoryview(bytearray(MAX_BLOCK))
        assert all(buffer[: store.read(block, buffer)] == data for block, data in blocks.items())


def drop_from_cache(path: Path) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
