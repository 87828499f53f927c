"""Tests the lines for /etc/fstab that `setup`, `restore` and `disk add` print."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from devtools.harness import loop_disk
from p2pfs.disk_health.drives import Mount, mount_of
from p2pfs.health.capacity import DiskSpace
from p2pfs.setup import new_disks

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


@pytest.mark.trouble
def test_subvolumes_and_bind_mounts(tmp_path, monkeypatch):
    def mount(name, *arguments):
        (point := tmp_path / name).mkdir()
        subprocess.run(["mount", *arguments, point], check=True)
        mounts.callback(subprocess.run, ["umount", point], check=True)
        return point

    def advice(point, fstab=""):
        new_disks.FSTAB.write_text(fstab)
        lines = new_disks.boot_advice([new_disks.NewDisk(point / "p2pfs", point, DiskSpace(1, 0, 1))]).splitlines()
        return [it.strip() for it in lines[1:]]

    monkeypatch.setattr(new_disks, "FSTAB", tmp_path / "fstab")
    with contextlib.ExitStack() as mounts:
        try:
            top = mounts.enter_context(loop_disk.disk(tmp_path, "btrfs", 256 * 2**20))
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        subprocess.run(["btrfs", "-q", "subvolume", "create", top / "@data"], check=True)
        (top / "plain").mkdir()
        device, options = mount_of(top).source, new_disks.MOUNT_OPTIONS
        sub, bound = mount("sub", "-o", "subvol=@data", device), mount("bound", "--bind", top / "plain")

        assert advice(sub)[0].endswith(f" {sub} btrfs subvol=/@data,{options} 0 0")
        assert advice(sub, f"{device} {sub} btrfs defaults") == advice(sub)
        assert not advice(sub, f"{device} {sub} btrfs noatime,subvol=@data")
        below, bind = advice(bound)
        assert f" {top} btrfs subvol=/," in below and bind == f"{top}/plain {bound} none bind,{options} 0 0"
        assert advice(bound, bind) == [below] and not advice(bound, f"{device} {top} btrfs defaults\n{bind}")
