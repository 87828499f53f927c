"""A store that packs blocks of every size."""

import os

from p2pfs.disks.packs.pack_format import LARGE_BYTES
from p2pfs.protocol.wire import MAX_BLOCK
from tests.unit.disks.packs.packed_disk import PackedDisk

LARGE = LARGE_BYTES + 1000
SIZES = [1000, 4046, 65536, 65537, LARGE_BYTES - 1, LARGE_BYTES, LARGE, MAX_BLOCK]


def large_disk(folder):
    (folder / "index").mkdir()
    return _Disk(folder, index_path=str(folder / "index" / "disk.sqlite"))


class _Disk(PackedDisk):
    def open(self):
        (self.folder / "index").mkdir(exist_ok=True)
        super().open()


def settle(disk):
    assert all(map(disk.store.packs.removals.settle, disk.store.packs.removals.packs()))


def overwrite(path, offset, data):
    """As bit rot does: the file keeps its times."""
    info = path.stat()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)
    os.utime(path, ns=(info.st_atime_ns, info.st_mtime_ns))


def allocated_bytes(disk):
    return sum(it.stat().st_blocks * 512 for it in disk.packs)
