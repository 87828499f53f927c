"""The write probe of a disk."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

from p2pfs.store.blocks.mount_check import MountCheck


def test_probes_that_overlap_find_no_fault(tmp_path, monkeypatch):
    check, both_sync = MountCheck(str(tmp_path)), threading.Barrier(2, timeout=60)
    monkeypatch.setattr("p2pfs.store.blocks.mount_check.PROBE_S", -1)
    monkeypatch.setattr(os, "fsync", lambda fd: both_sync.wait())
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(MountCheck.fault, [check, check])) == ["", ""]
    assert not os.listdir(tmp_path)
