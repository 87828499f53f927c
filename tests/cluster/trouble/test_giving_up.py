"""`forget`, `disk forget` and `drain` on real nodes: what they may lose is said beforehand, and reported after."""

from __future__ import annotations

import json
import time
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.raft import await_voters, copy_data, is_healthy, reasons, with_s3
from tests.cluster.buckets import boto, serving
from tests.cluster.trouble.disk_folders import await_state, configure, make_disks, pull
from tests.cluster.trouble.disks import MIB, make_file, state
from tests.cluster.trouble.ledger_objects import blocks, bucket, get, put, restart_without_grace

WAIT_S = 90


def commands(node: Node, only_if: str = "") -> list[list[str]]:
    """Return the arguments of the commands that `status` advises."""
    advice = node.status()["advice"]
    return [list(it["command"][1:]) for it in advice if it["action"] == "run" and it["only_if"] == only_if]


def await_dead(node: Node, *others: Node) -> None:
    wait_until(lambda: all(state(node, it) == "dead" for it in others), WAIT_S, "they are known to be dead")


def test_forgetting_most_voters_is_a_loss_until_it_is_accepted(tmp_path: Path) -> None:
    begin, backup = time.time(), str(tmp_path / "backup")
    with bucket(with_s3(tmp_path, 3), objects=2) as cluster:
        a, b, c = cluster
        assert get(a, "key1") != 404
        a.stop()
        end = time.time()
        assert get(b, "key1") != 404
        put(b, {"missed": b"acknowledged"})
        b.cli("s3", "export", backup)
        b.kill()
        c.kill()
        a.options["storage.gc_grace"] = "0s"
        await_dead(a.start(), b, c)

        warned = a.cli("--json", "forget", "--dry-run", b.name)
        since = json.loads(warned.stdout)["since"]
        assert begin - 1 <= since <= end and state(a, b) == "dead"
        warning = f"changes to buckets since {time.strftime('%FT%TZ', time.gmtime(since))} may be lost"
        assert warning in warned.stderr
        assert warning in a.cli("forget", b.name).stderr
        assert warning in a.cli("forget", "--revoke", c.name).stderr
        assert get(a, "missed") == 404
        put(a, {"garbage": b"first"})
        put(a, {"garbage": b"second"})
        stored = blocks(a)

        restart_without_grace(a)
        options = {name: value for name, value in a.options.items() if not name.startswith("node.")}
        cluster.nodes.append(late := Node(tmp_path, "node-d", options | {"s3.listen": "", "cluster.seeds": a.address}))
        late.start()
        for node in (a, late):
            wait_until(lambda node=node: warning in reasons(node), WAIT_S, f"{node.name} reports the loss")
            assert not is_healthy(node)
            assert commands(node, "accept-loss") == [["ledger", "accept-loss"]] and not commands(node)
        wait_until(lambda: "accept-loss" in a.json("gc", check=False)[0]["held_up"], WAIT_S, "collection waits")
        assert stored <= blocks(a)
        assert "accept-loss" in late.cli("drain", check=False).stderr, "it would take unreferenced blocks away"
        exported = a.cli("--json", "s3", "export", "--keep=1", backup, check=False)
        assert exported.returncode == 1 and json.loads(exported.stdout.splitlines()[-1])["removed_exports"] == 0

        a.cli("s3", "import", f"{backup}/ledger-000001.jsonl")
        assert get(a, "missed") == b"acknowledged"
        assert late.json("ledger", "accept-loss") == [{"accepted": True}]
        await_voters([a, late], 2)
        wait_until(lambda: not a.json("gc", check=False)[0]["held_up"], WAIT_S, "collection goes on")


def test_a_forgotten_voter_and_a_restored_one_are_a_majority_too(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3), objects=2) as (a, b, c):
        b.stop()
        copy_data(b.data_dir, tmp_path / "copy")
        b.start()
        await_voters([a, b, c], 3)
        a.stop()
        assert get(b, "key1") != 404
        put(b, {"missed": b"acknowledged"})
        assert get(c, "missed") == b"acknowledged"
        b.kill()
        c.kill()
        copy_data(tmp_path / "copy", b.data_dir)
        a.start()
        await_dead(b.start(), c)
        await_dead(a, c)
        a.cli("forget", c.name)
        assert get(a, "missed") == 404
        assert "may be lost" in reasons(a)
        c.start()  # it was not gone after all
        wait_until(lambda: ["ledger", "restore"] in commands(a), WAIT_S, "its changes become conflicts")
        wait_until(lambda: "cannot be reached at" not in reasons(a), WAIT_S, "the only holder has answered a probe")
        a.cli("ledger", "restore")
        assert get(a, "missed") == b"acknowledged"


def test_forgetting_a_minority_of_the_voters_loses_nothing(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3), objects=2) as (a, b, c):
        for gone, voters in ((c, 2), (b, 1)):  # of two voters, each has every change
            gone.kill()
            await_dead(a, gone)
            assert "may be lost" not in a.cli("forget", gone.name).stderr
            await_voters([a], voters)


def test_forget_does_not_promise_what_it_cannot_know(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1") as (a, b):
        a.cli("store", "--chunker=fixed-256KiB", str(make_file(tmp_path / "film", 8 * MIB)))
        assert a.cli("forget", "--dry-run", b.name, check=False).returncode == 9
        b.kill()

        def warnings() -> list[str] | None:
            done = a.cli("--json", "forget", "--dry-run", b.name, check=False)
            return None if done.returncode else json.loads(done.stdout)["warnings"]

        def is_certain() -> bool:
            found = warnings()
            assert found != [], "also before the audit has noticed"
            return "is lost if only node-b has it" in str(found)

        wait_until(is_certain, WAIT_S, "the loss is named")


def test_disk_forget_names_the_files_that_need_the_disk(tmp_path: Path) -> None:
    disks = make_disks(tmp_path, 3)
    with serving(tmp_path, cluster__replicas="1", cluster__write_quorum="1") as (node,):
        node.stop()
        node.process = None
        configure(node, disks)
        node.start()
        for name, option in (("single", "--replicas=1"), ("coded", "--parity=2+1"), ("safe", "--replicas=3")):
            node.cli("store", option, "--chunker=fixed-256KiB", str(make_file(tmp_path / name, 8 * MIB)))
        boto(node).create_bucket(Bucket="bkt")
        boto(node).put_object(Bucket="bkt", Key="object", Body=make_file(tmp_path / "object", 32 * MIB).read_bytes())
        assert node.cli("disk", "forget", "--dry-run", str(disks[0]), check=False).returncode == 9

        def unreadable() -> set[str]:
            names = ("single", "coded", "safe", "s3://bkt/object")
            return {it for it in names if node.cli("get", "--force", it, str(tmp_path / "out"), check=False).returncode}

        def second_copies() -> int:
            names = [it.name for disk in disks for it in (disk / "blocks").rglob("*") if it.is_file()]
            return len(names) - len(set(names))

        wait_until(lambda: second_copies() == 2, WAIT_S, "the audit has copied the branch and the map of `coded`")
        aside = pull(disks[0])
        await_state(node, disks[0], "missing")
        named = {it["name"] for it in node.json("disk", "forget", "--dry-run", str(disks[0]))[0]["files"]}
        assert {"single", "s3://bkt/object"} <= named == unreadable() and "coded" not in named
        disks[0].rmdir()
        aside.rename(disks[0])
        await_state(node, disks[0], "ok")

        node.stop()  # no repair between the two losses
        for disk in disks[:2]:
            pull(disk)
        await_state(node.start(), disks[1], "missing")
        done = node.cli("disk", "forget", str(disks[1]))
        assert all(f"  {name}\n" in done.stderr for name in ("single", "coded", "s3://bkt/object"))
        assert "forgot" in done.stdout


def test_a_drained_node_that_is_started_again_is_reported(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        a, b = cluster
        b.cli("drain", "--wait")
        wait_until(lambda: is_healthy(a), WAIT_S, "a drain is no fault")
        b.stop()
        b.start()
        wait_until(lambda: "node-b was drained" in reasons(a), WAIT_S, "status reports it")
        assert not is_healthy(a) and commands(a) == [["drain", "--cancel"]]

        for node in cluster:  # a StatefulSet that was scaled down and up again
            node.stop()
            node.options |= {"cluster.replicas": "2", "cluster.write_quorum": "2"}
        for node in cluster:
            node.start()
        wait_until(lambda: state(a, b) == "draining", WAIT_S, "they have met")
        wait_until(lambda: "acknowledged by 1 instead of 2" in reasons(a), WAIT_S, "status reports the quorum")
        for node in cluster:
            assert node.json("store", str(make_file(tmp_path / node.name.upper(), MIB)))[0]["replicas"] == 1
            assert not is_healthy(node) and "acknowledged by 1 instead of 2" in reasons(node)
        b.cli("drain", "--cancel")
        wait_until(lambda: is_healthy(a) and a.status()["write_quorum"] == 2, WAIT_S, "it has rejoined in full")
        assert a.json("store", str(make_file(tmp_path / "later", 2 * MIB)))[0]["replicas"] == 2


def test_a_drained_disk_does_not_lower_the_replicas_silently(tmp_path: Path) -> None:
    cluster, disks = Cluster(tmp_path, 1, cluster__replicas="1", cluster__write_quorum="1"), make_disks(tmp_path, 2)
    configure(node := cluster[0], disks)
    with cluster:
        node.cli("disk", "drain", "--wait", str(disks[1]))
        wait_until(lambda: is_healthy(node), WAIT_S, "a drain is no fault")
        node.stop()
        node.options |= {"cluster.replicas": "2", "cluster.write_quorum": "2"}
        await_state(node.start(), disks[1], "drained")
        (command,) = commands(node)
        assert not is_healthy(node)
        node.cli(*command)
        wait_until(lambda: is_healthy(node) and node.status()["write_quorum"] == 2, WAIT_S, "both disks are used")
