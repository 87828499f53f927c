"""The write probe of a disk."""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor

from p2pfs.disks.blocks.mount_check import MountCheck


def test_probes_that_overlap_find_no_fault(tmp_path, monkeypatch):
    check, both_sync = MountCheck(str(tmp_path)), threading.Barrier(2, timeout=60)
    monkeypatch.setattr("p2pfs.disks.blocks.mount_check.PROBE_S", -1)
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # so that both write a file
    monkeypatch.setattr(os, "fsync", lambda fd: both_sync.wait())
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(MountCheck.fault, [check, check])) == ["", ""]
    assert not os.listdir(tmp_path)


def test_a_routine_probe_makes_no_file_but_only_a_file_ends_a_fault(tmp_path, monkeypatch):
    def sync(fd):
        synced.append("folder" if os.path.isdir(fd) else "file")
        if len(synced) == 2:
            raise OSError(errno.EIO, "Broken")

    os.utime(tmp_path, (0, 0))
    check, synced = MountCheck(str(tmp_path)), []
    monkeypatch.setattr("p2pfs.disks.blocks.mount_check.PROBE_S", -1)
    monkeypatch.setattr(os, "fsync", sync)
    assert check.fault() == "" and tmp_path.stat().st_mtime > 0  # without a change, the sync would write nothing
    assert [check.fault() for _ in range(3)] == ["broken", "", ""]
    assert synced == ["folder", "folder", "file", "folder"]
