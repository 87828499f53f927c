"""`forget`, `disk forget` and `drain`: what they may lose is said beforehand, and reported after."""

import time

from devtools.sim.cluster import until
from p2pfs.units import format_time
from tests.sim.nodes.buckets import body, get, put, with_bucket
from tests.sim.nodes.clusters import (
    ONE_COPY,
    advised,
    await_disk,
    await_healthy,
    await_problem,
    boot,
    collect,
    kill,
    leaves,
    reasons,
    restart,
    start,
    state,
    stop,
    store,
    stored,
    verdict,
)

TWO_COPIES = {"cluster.replicas": "2", "cluster.write_quorum": "2"}


def test_forgetting_most_voters_is_a_loss_until_it_is_accepted(folder):
    begin, backup = time.time(), folder / "backup"
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 2)
    assert get(a, "key1") == body(1)
    stop(a)
    end = time.time()
    put(b, "missed")
    b.cli("s3", "export", backup)
    b.crash(), c.crash()
    a.start()
    kill(cluster, b, c)

    warned = a.cli("--json", "forget", "--dry-run", "b")
    assert begin - 1 <= warned.json["since"] <= end and state(a, b) == "dead"
    warning = f"changes to buckets since {format_time(warned.json['since'])} may be lost"
    assert all(warning in it.err for it in (warned, a.cli("forget", "b"), a.cli("forget", "--revoke", "c")))
    assert get(a, "missed") == 404
    put(a, "garbage", b"first")
    put(a, "garbage", b"second")
    blocks = set(a.system.blocks)

    restart(a)
    late = cluster.add_machine()
    for machine in (a, late):
        await_problem(machine, warning)
        assert advised(machine, "accept-loss") == [["ledger", "accept-loss"]] and not advised(machine)
    assert "accept-loss" in collect(a) and blocks <= {*a.system.blocks, *late.system.blocks}
    assert "accept-loss" in late.cli("drain", code=None).err, "it would take unreferenced blocks away"
    assert a.cli("--json", "s3", "export", "--keep=1", backup, code=1).json["removed_exports"] == 0

    a.cli("s3", "import", backup / "ledger-000001.jsonl")
    assert get(a, "missed") == b"content"
    assert late.cli("--json", "ledger", "accept-loss").json == {"accepted": True}
    await_healthy(a, late, voters=2)
    assert not collect(a)


def test_a_forgotten_voter_and_a_restored_one_are_a_majority_too(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 2)
    put_back = b.system.back_up()
    stop(a)
    put(b, "missed")
    assert get(c, "missed") == b"content"
    b.crash(), c.crash()
    put_back()
    boot(a, b)
    kill(cluster, c)
    a.cli("forget", "c")
    assert get(a, "missed") == 404 and "may be lost" in reasons(a)
    c.start()  # it was not gone after all
    until(lambda: ["ledger", "restore"] in advised(a), "its changes become conflicts")
    until(lambda: "cannot be reached at" not in reasons(a), "the only holder has answered a probe")
    a.cli("ledger", "restore")
    assert get(a, "missed") == b"content"


def test_forgetting_a_minority_of_the_voters_loses_nothing(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 2)
    for gone, voters in ((c, 2), (b, 1)):  # of two voters, each has every change
        kill(cluster, gone)
        assert "may be lost" not in a.cli("forget", gone).err
        await_healthy(a, voters=voters)


def test_forget_does_not_promise_what_it_cannot_know(folder):
    def is_certain():
        done = a.cli("--json", "forget", "--dry-run", "b", code=None)
        assert done.code or done.json["warnings"], "also before the audit has noticed"
        return "is lost if only b has it" in done.out

    a, b = start(folder, [0, 0], **ONE_COPY)
    store(a, leaves(16))
    a.cli("forget", "--dry-run", "b", code=9)
    b.crash()
    until(is_certain, "the loss is named")


def test_disk_forget_names_the_files_that_need_the_disk(folder):
    (a,) = cluster = with_bucket(folder, [3], **ONE_COPY)
    (bay, first), (other_bay, second), _ = a.bays.items()
    policies = {"single": {"replicas": 1}, "coded": {"parity": "2+1"}, "safe": {"replicas": 3}}
    for name, policy in policies.items():
        store(a, leaves(16), name, **policy)
    put(a, "object", leaves(32))
    a.cli("disk", "forget", "--dry-run", bay, code=9)
    until(lambda: sum(len(it.blocks) for it in a.drives) == len(stored(cluster)) + 2, "the branch and map have copies")

    a.pull(first)
    await_disk(a, bay, "missing")
    named = {it["name"] for it in a.cli("--json", "disk", "forget", "--dry-run", bay).json["files"]}
    reads = {it: a.cli("get", "--force", it, folder / "out", code=None) for it in (*policies, "s3://bkt/object")}
    assert {"single", "s3://bkt/object"} <= named == {it for it in reads if reads[it].code} and "coded" not in named
    a.insert(first)
    await_disk(a, bay, "ok")

    stop(a)  # no repair between the two losses
    a.pull(first), a.pull(second)
    a.start()
    await_disk(a, other_bay, "missing")
    done = a.cli("disk", "forget", other_bay)
    assert "forgot" in done.out and all(f"  {it}\n" in done.err for it in ("single", "coded", "s3://bkt/object"))


def test_a_drained_node_that_is_started_again_is_reported(folder):
    a, b = cluster = start(folder, [0, 0], **ONE_COPY)
    b.cli("drain", "--wait")
    await_healthy(a)
    restart(b)
    await_problem(a, "b was drained")
    assert advised(a) == [["drain", "--cancel"]]

    for machine in cluster:  # a StatefulSet that was scaled down and up again
        machine.options |= TWO_COPIES
    restart(a, b)
    until(lambda: state(a, b) == "draining", "they have met")
    await_problem(a, "acknowledged by 1 instead of 2")
    for machine in cluster:
        assert store(machine, leaves(1), machine.name).replicas == 1
        assert verdict(machine) != "healthy" and "acknowledged by 1 instead of 2" in reasons(machine)
    b.cli("drain", "--cancel")
    await_healthy(a)
    assert a.ask("status").write_quorum == store(a, leaves(2)).replicas == 2


def test_a_drained_disk_does_not_lower_the_replicas_silently(folder):
    (a,) = start(folder, [2], **ONE_COPY)
    _, bay = a.bays
    a.cli("disk", "drain", "--wait", bay)
    await_healthy(a)
    a.options |= TWO_COPIES
    restart(a)
    await_disk(a, bay, "drained")
    (command,) = advised(a)
    assert verdict(a) != "healthy"
    a.cli(*command)
    await_healthy(a)
    assert a.ask("status").write_quorum == 2
