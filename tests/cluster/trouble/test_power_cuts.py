"""A few rounds of `devtools.power`, and nodes whose XFS has shut down, where even `stat` fails."""

import contextlib
import io
import os
import subprocess
import sys

import pytest

from devtools.harness.cluster import ROOT, Cluster, wait_until
from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import SlowDisk
from devtools.power.writers import small_files
from p2pfs import Client, errors


@pytest.fixture
def xfs(tmp_path):
    with contextlib.closing(SlowDisk(tmp_path / "xfs", 2**30, 0.0, 1e12, True, "xfs")) as disk:
        try:
            disk.start()
        except NoDisk as error:
            pytest.skip(str(error))
        yield disk


def shut_down(disk):
    disk.cut_power()
    with pytest.raises(OSError, match="Input/output"), (disk.path / "probe").open("w") as file:
        os.fsync(file.fileno())


@pytest.mark.usefixtures("xfs")
@pytest.mark.parametrize(("arguments", "expected"), [
    ("--layout=plain --file-system=ext4 --cuts=2", "nothing was lost in 2 cuts"),
    ("--layout=disks --file-system=xfs --cuts=2", "nothing was lost in 2 cuts"),
    ("--layout=parity --file-system=ext4 --only=system --cuts=2", "nothing was lost in 2 cuts"),
    ("--prove=block --file-system=ext4", "without the sync of a block's file: cut"),
])
def test_a_power_cut_loses_acknowledged_writes_only_without_a_sync(arguments, expected):
    command = [sys.executable, "-m", "devtools.power", "--seed=1", *arguments.split()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0 and expected in done.stdout, done.stdout + done.stderr


def test_a_failed_disk_can_be_mounted_again_while_its_node_runs(tmp_path, xfs):
    def remount():
        with contextlib.suppress(NoDisk):
            xfs.remount()
            return True

    (folder := xfs.path / "p2pfs").mkdir()
    with Cluster(tmp_path, 1, storage__disks=str(folder)) as (node,), Client(str(node.control)) as client:
        with small_files(data := os.urandom(30_000)) as source:
            client.store(source, name="files")
        shut_down(xfs)
        wait_until(lambda: client.disks()[0].state == "failed", 60, "the node notices")
        wait_until(remount, 30, "the node has closed its files")
        wait_until(lambda: client.disks()[0].state == "ok", 60, "the disk is back")
        assert b"".join(it.read_bytes() for it in sorted(client.get("files", tmp_path / "back").iterdir())) == data


def test_a_failed_data_directory_causes_no_internal_error(tmp_path, xfs):
    (folder := tmp_path / "disk").mkdir()
    (node,) = cluster = Cluster(tmp_path, 1, storage__disks=str(folder), node__data_dir=str(xfs.path / "p2pfs"))
    node.options["node.control"] = str(node.control)
    with cluster, Client(str(node.control)) as client:
        client.create_bucket("first")
        client.store(io.BytesIO(b"first"), name="first")
        shut_down(xfs)
        for _ in range(3):
            with pytest.raises(errors.NoSpace):
                client.remove("first")
        node.stop()
    assert "Traceback" not in node.log()
