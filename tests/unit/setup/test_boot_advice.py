"""Tests the lines for /etc/fstab that `setup`, `restore` and `disk add` print."""

from pathlib import Path

import pytest

from p2pfs.core.status.capacity import DiskSpace
from p2pfs.setup import new_disks
from p2pfs.store.disks.drives import Mount

MOUNTS = {"/": "/dev/test0", "/mnt/a": "/dev/test1", "/mnt/my b": "/dev/test2", "/tank": "pool/dataset"}


@pytest.fixture
def advice(tmp_path, monkeypatch):
    monkeypatch.setattr(new_disks, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(new_disks, "mount_of", lambda point: Mount(MOUNTS[str(point)], str(point), "xfs"))
    monkeypatch.setattr(Path, "is_block_device", lambda path: path.is_relative_to("/dev"))

    def advice(fstab):
        new_disks.FSTAB.write_text(fstab)
        disks = [new_disks.NewDisk(Path(it, "p2pfs"), Path(it), DiskSpace(1, 0, 1)) for it in MOUNTS]
        return new_disks.boot_advice(disks).splitlines()

    return advice


def test_each_block_device_but_the_system_gets_a_line(advice):
    title, a, b = advice("")
    assert title.endswith("needs lines like these:") and r" /mnt/my\040b xfs " in b
    assert a == "  UUID=(see `blkid /dev/test1`) /mnt/a xfs nofail,x-systemd.before=p2pfs-node.service 0 2"


def test_the_line_of_a_predecessor_does_not_count(advice):
    listed = "/dev/test2 /mnt/my\\040b xfs defaults\n"
    assert advice(f"{listed}UUID=old /mnt/a ext4 defaults")[0].endswith("a line like this, and no other for /mnt/a:")
    assert not advice(f"{listed}/dev/test1 /mnt/a xfs defaults")
