"""What operators see of a node with several disks, and the commands that change them."""

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from p2pfs.formats.json_records import encode

WAIT_S = 180
OPTIONS = {"storage__disk_timeout": "60s"}

pytestmark = pytest.mark.trouble


def make_disks(folder: Path, count: int) -> list[Path]:
    disks = [folder / f"disk{number}" for number in range(count)]
    for disk in disks:
        disk.mkdir()
    return disks


def wait_for(node: Node, verdict: str, *texts: str) -> dict[str, Any]:
    """Waits until the status has this verdict, and reasons with these texts. Healthy also needs current audits."""
    def check() -> dict[str, Any] | None:
        with Client(node.control) as client:
            status = client.status()
        reasons = " ".join(status.reasons)
        is_early = verdict == "healthy" and ("has not caught up" in reasons or status.left_bytes)
        is_reached = status.verdict == verdict and all(text in reasons for text in texts)
        return dict(encode(status)) if is_reached and not is_early else None

    status: dict[str, Any] = wait_until(check, WAIT_S, f"{verdict}: {texts}")
    return status


def weights(node: Node) -> list[float]:
    with Client(node.control) as client:
        return [it.capacity for it in client.peers()]


def store(node: Node, folder: Path) -> dict[str, Any]:
    (folder / "file").write_bytes(os.urandom(6 << 20))
    return node.json("store", "--chunker=fixed-256KiB", str(folder / "file"))[0]


def unmount(disk: Path) -> None:
    disk.rename(disk.with_suffix(".away"))
    disk.mkdir()


def test_one_machine_drains_loses_and_replaces_a_disk(tmp_path: Path) -> None:
    a, b, c = disks = make_disks(tmp_path, 3)
    listed = ",".join(map(str, disks))
    with Cluster(tmp_path, 1, cluster__replicas="2", storage__disks=listed, **OPTIONS) as (node,):
        assert store(node, tmp_path)["disk_replicas"] == 2
        status = wait_for(node, "healthy")
        assert status["replicas_possible"] == 2 and "can hold only" not in str(status["reasons"])
        assert status["write_quorum"] == 2
        assert [(it["path"], it["state"]) for it in status["disks"]] == [(str(it), "ok") for it in disks]
        wait_until(  # other programs change the free space between the node's readings
            lambda: (room := node.json("df")[0])["copies"] == 2 and 0.49 < room["fits"] / room["free"] <= 0.5,
            WAIT_S, "half of the free space is usable",
        )
        assert f"{a} and {b} and {c} are on one device" in node.cli("doctor", check=False).stdout
        assert "are on one device" in node.log()
        listed = node.cli("disk", "ls")
        assert f"{a} and {b} and {c} of {node.name} are on one device" in listed.stderr and "ERRORS" in listed.stdout
        assert {(it["device_group"], it["errors"] is None) for it in status["disks"]} == {(str(a), False)}
        assert node.cli("can-stop", check=False).returncode == 1
        assert node.cli("disk", "forget", str(c), check=False).returncode == 9
        assert node.cli("disk", "drain", "nothing", check=False).returncode == 3

        assert "drained" in node.cli("disk", "drain", "--wait", f"{c}/").stdout
        assert not block_copies(c)
        assert "only 1 would remain" in node.cli("disk", "drain", str(b), check=False).stderr
        unmount(c)
        id = node.json("disk", "ls")[1]["id"]
        unmount(b)
        texts = f"25 blocks are on only one disk of {node.name}", "p2pfs-cli disk replace "
        assert str(c) not in " ".join(wait_for(node, "at-risk", *texts)["reasons"])
        with Client(node.control) as client:
            sample = f'p2pfs_disk_state{{disk="{id}",path="{b}",state="missing"}} 1'
            wait_until(lambda: sample in client.metrics(), WAIT_S, "the metric shows the missing disk")
            assert client.forget_disk(id).mode == client.forget_disk(str(c)).mode == "forgotten"
            wait_for(node, "degraded", *(f"{it} of {node.name} is unused" for it in (b, c)))
            node.signal(signal.SIGHUP)
            wait_until(lambda: {it.state for it in client.disks()} == {"ok"}, WAIT_S, "the new disks are used")
            wait_for(node, "healthy")
            wait_until(lambda: len(block_copies(*disks)) == 50, WAIT_S, "the moves end")
            assert id not in client.metrics()


def test_status_and_doctor_say_that_too_few_disks_have_space(tmp_path: Path) -> None:
    small, large = make_disks(tmp_path, 2)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "disk", small], check=False).returncode:
        pytest.skip("needs to mount a tmpfs")
    try:  # the small disk is full, because reserve_free exceeds its size
        options = {"storage__disks": f"{small},{large}", "storage__reserve_free": "16MiB", **OPTIONS}
        with Cluster(tmp_path, 1, cluster__replicas="2", **options) as (node,):
            wait_for(node, "degraded", "stores need 2 disks with free space")
            assert f"its disk {small} is full" in node.cli("doctor", check=False).stdout
    finally:
        subprocess.run(["umount", "--lazy", small], check=True)


@pytest.mark.slow
def test_other_members_name_a_missing_disk(tmp_path: Path) -> None:
    disks = make_disks(tmp_path, 2)
    with Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1", **OPTIONS) as (plain, node):
        assert not plain.status()["disks"] and "\ndisk " not in plain.cli("status", check=False).stdout
        node.stop()
        node.options |= {"storage.disks": ",".join(map(str, disks)), "node.capacity_from": "disks"}
        node.options["storage.max_size"] = "20GB"
        node.start()
        plain.stop()
        plain.options["node.capacity"] = "0.01"
        plain.start()
        wait_until(lambda: all(max(weights(it)) <= 0.02 for it in (plain, node)), WAIT_S, "the weights are known")
        wait_for(plain, "healthy")
        store(plain, tmp_path)
        wait_for(plain, "healthy")
        rows = plain.json("disk", "ls")
        assert [(it["node"], it["path"]) for it in rows] == [
            (plain.name, str(plain.data_dir)), *((node.name, str(it)) for it in disks)
        ]
        refusal = plain.cli("disk", "drain", rows[1]["id"], check=False)
        assert refusal.returncode == 9 and f"is a disk of {node.name}" in refusal.stderr
        before = weights(plain)
        assert 0.01 <= before[1] <= 0.02

        fullest = max(disks, key=lambda it: len(block_copies(it)))
        unmount(fullest)
        advice = f"bring back the disk {fullest} of {node.name}"
        wait_for(plain, "lost", advice)
        if "no available disk" in (explained := plain.cli("explain", "file", check=False).stdout):
            assert advice in explained  # without its root block, a file cannot be explained
        assert weights(plain) == before
        node.kill()
        assert [it["state"] for it in plain.json("disk", "ls")] == ["ok", "unknown"]


def test_a_node_that_starts_on_an_empty_mount_point_is_named(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as (first, node):
        old = node.status()
        node.stop()
        shutil.move(node.data_dir, tmp_path / "unmounted")
        node.options["node.listen"] = old["address"]
        node.start()
        wait_for(first, "degraded", f"set `id = {old['id']}` under [node]")
        assert "was not mounted" in first.cli("doctor", check=False).stdout
