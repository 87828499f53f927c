"""The disks of another node are never given up: `status` names their owner, and how to get their data back."""

from __future__ import annotations

import hashlib
import io
import json
import random
import shutil
import struct
from pathlib import Path

import pytest

from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, free_port, run, wait_until
from p2pfs import Client, errors
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, lose_data_dir, pins, store


def files(disks: list[Path]) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for disk in disks for path in disk.rglob("*")}


def attach(node: Node, disks: list[Path], action: str) -> list[str]:
    """Restart the node with these disks too, and return the command that `status` advises."""
    assert node.stop() == 0
    node.options["storage.disks"] = ",".join(filter(None, [node.options.get("storage.disks"), *map(str, disks)]))
    node.start()
    advice = wait_until(
        lambda: [it for it in node.status()["advice"] if it["action"] == action and not it["only_if"]], WAIT_S, action
    )
    assert all("empty" not in node.cli(verb, check=False).stdout for verb in ("status", "doctor"))
    return list(advice[0]["command"])


@pytest.mark.parametrize("has_files", [False, True])
def test_reinstalled_machine_is_given_its_old_disks(tmp_path: Path, has_files: bool) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node = cluster[0]
    disks = add_disks(node, 2)
    with cluster:
        store(node, "old")
        owner = node.json("peers")[0]["id"]
        assert node.stop() == 0
        lose_data_dir(node)
        listed = node.options.pop("storage.disks")
        node.start()
        if has_files:
            store(node, "new")
        command = attach(node, disks, "run-stopped")
        assert owner in node.cli("doctor", check=False).stdout
        if not has_files:
            assert "is in use" in run(NODE, *command[1:], env=clean_environment()).stderr
        assert node.stop() == 0
        if has_files:
            refused = run(NODE, "restore", f"--data={node.data_dir}", *map(str, disks), env=clean_environment())
            assert refused.returncode == errors.Refused.exit_code and command[2] in refused.stderr
        done = run(NODE, *command[1:], env=clean_environment())
        assert done.returncode == 0, done.stderr

        if has_files:
            node.options["storage.disks"] = ""
            assert pins(node.start()) == {"new"} and node.stop() == 0
        node.data_dir = Path(command[2].removeprefix("--data="))
        node.config, node.control, node.options = node.data_dir / "node.ini", node.data_dir / "control.sock", {}
        assert pins(node.start()) == {"old"} and node.json("peers")[0]["id"] == owner
        assert ",".join(it["path"] for it in node.json("disk", "ls")) == listed


@pytest.mark.parametrize("parity", ["off", "2+1"])
def test_living_node_recovers_the_blocks_of_a_dead_member(tmp_path: Path, parity: str) -> None:
    cluster = Cluster(
        tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1", storage__chunker="fixed-256KiB",
        repair__probe_interval="200ms", repair__probe_timeout="200ms", repair__suspicion_min="1s",
    )
    living, dead = cluster
    own, disks = add_disks(living, 3), add_disks(dead, 3)
    content = random.Random(1).randbytes(5 * 2**20)
    with cluster:
        with Client(str(living.control)) as client:
            client.store(io.BytesIO(content), name="large", parity=parity)
        assert [node.stop() for node in cluster] == [0, 0]
        # Whatever the placement was, now the dead member alone has each branch, map, leaf and parity block.
        for path in [path for disk in own for path in disk.glob("blocks/*/*")]:
            (folder := disks[0] / "blocks" / path.parent.name).mkdir(exist_ok=True)
            shutil.move(path, folder / path.name)
        by_name = {path.name: path.read_bytes() for disk in disks for path in disk.glob("blocks/*/*")}
        logged, incoming, damaged, *_ = sorted(by_name, key=lambda name: (len(by_name[name]), name))
        for path in [path for disk in disks for name in (logged, incoming) for path in disk.glob(f"blocks/*/{name}")]:
            path.write_bytes(b"")
        block = b"\x12\x20" + hashlib.sha256(by_name[logged]).digest()
        (disks[1] / "recent" / "1").write_bytes(struct.pack(">BI", 34, len(by_name[logged])) + block + by_name[logged])
        (disks[2] / "incoming").mkdir(exist_ok=True)
        (disks[2] / "incoming" / incoming).write_bytes(by_name[incoming])
        copies = [path for disk in disks for path in disk.glob(f"blocks/*/{damaged}")]
        for path in copies:
            path.write_bytes(by_name[damaged][::-1])

        living.start()
        before = files(disks)
        command = attach(living, disks, "run")
        assert f"to {dead.name} (" in living.cli("status", check=False).stdout
        first = living.cli("--json", *command[1:], check=False)
        assert first.returncode == 1 and json.loads(first.stdout)["damaged"] == 1, first.stderr
        assert files(disks) == before
        copies[0].write_bytes(by_name[damaged])
        (second,) = living.json(*command[1:])
        assert (second["blocks"], second["missing"], second["checked"]) == (1, 0, len(by_name))
        assert {path.name for disk in own for path in disk.glob("blocks/*/*")} == by_name.keys()
        with Client(str(living.control)) as client:
            assert b"".join(client.read("large")) == content
        assert living.cli("disk", "recover", str(tmp_path / "absent"), check=False).returncode == 3


def test_node_that_has_not_joined_yet_gives_up_no_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node = cluster[0]
    disks = add_disks(node, 2)
    with cluster:
        store(node, "old")
        assert node.stop() == 0
        lose_data_dir(node)
        node.options |= {"storage.disks": "", "cluster.seeds": f"127.0.0.1:{free_port()}"}
        node.start()
        done = node.cli(*attach(node, disks, "run")[1:], check=False)
        assert done.returncode == 1 and "has not contacted any other member" in done.stdout + done.stderr


def test_recovery_learns_the_pins_of_the_other_members_first(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1", repair__sync_interval="1h")
    with cluster:
        cluster[1].options["storage.max_pins"] = "1"
        assert cluster[1].stop() == 0
        for number in range(3):
            store(cluster[0], f"pin-{number}")
        cluster[1].start()  # its catalog cannot take them all
        wait_until(lambda: all(set(it.states().values()) == {"alive"} for it in cluster), WAIT_S, "both are alive")
        (tmp_path / "old" / "blocks").mkdir(parents=True)
        done = cluster[1].cli("disk", "recover", str(tmp_path / "old"), check=False)
        assert done.returncode == 1 and f"compared with {cluster[0].name}" in done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("parity", ["off", "2+1"])
def test_cluster_heals_after_the_recovery(tmp_path: Path, parity: str) -> None:
    cluster = Cluster(
        tmp_path, 3, cluster__replicas="1", cluster__write_quorum="1", storage__chunker="fixed-256KiB",
        repair__probe_interval="200ms", repair__probe_timeout="200ms", repair__suspicion_min="1s",
    )
    content = random.Random(1).randbytes(8 * 2**20)
    dead = cluster.nodes[2 if parity == "off" else 1:]
    disks = [disk for node in cluster for disk in add_disks(node, 3)][-3 * len(dead):]
    with cluster:
        with Client(str(cluster[0].control)) as client:
            client.store(io.BytesIO(content), name="large", parity=parity)
        for node in dead:
            node.kill()
        wait_until(lambda: all(cluster[0].states()[it.name] == "dead" for it in dead), WAIT_S, "dead")
        for node in dead:
            cluster[0].cli("forget", node.name)
        observer = cluster[2 - len(dead)]
        wait_until(lambda: observer.status()["verdict"] == "lost", WAIT_S, "lost")
        actions = [it["action"] for it in observer.status()["advice"]]
        assert actions.index("recover-disks") < actions.index("store-again")
        cluster[0].cli("disk", "recover", *map(str, disks))
        wait_until(lambda: observer.status()["verdict"] == "healthy", WAIT_S, "healthy")
        with Client(str(observer.control)) as client:
            assert b"".join(client.read("large")) == content
