"""What nodes tell an operator: only copies, too few nodes, voters, lost records and changed addresses."""

import re

from devtools.harness.s3 import make_key
from devtools.sim.cluster import until
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.health.console_verbs import CLUSTER_SHARDS
from p2pfs.repair.audit.audit_counts import HEALTHY
from tests.sim.nodes.clusters import (
    await_healthy,
    gauge,
    kill,
    pass_out_after,
    pin,
    reasons,
    restart,
    start,
    state,
    stop,
    store,
    verdict,
    watch_log,
)

SHORTAGE = "2 of 3 replicas, and no node for a third: bring back c, or add a node"


def test_only_replica_blocks_can_stop_until_raised(folder):
    a, _, _ = cluster = start(folder, [0, 0, 0])
    receipt = store(a, b"one copy of this", "precious", replicas=1)
    holder, *others = sorted(cluster, key=lambda it: it.name not in receipt.nodes)
    refusal = holder.cli("can-stop", code=1).err
    assert "1 block (16 B) is on no other member" in refusal and f"{receipt.cid}  precious" in refusal
    assert [it.cli("can-stop").out for it in others] == ["this node can be switched off\n"] * 2
    assert a.ask("status").scarce_pins == 1
    assert "1 of the pins have a replica count below 2" in a.cli("status", "--verbose", code=None).out
    assert "1 pin has fewer replicas" in a.cli("status", code=None).out
    assert others[0].cli("--json", "raise").json == {"pins": 1, "replicas": 2}
    until(lambda: not holder.cli("can-stop", code=None).code, "another member has it, too")
    assert [it.ask("status").scarce_pins for it in cluster] == [0, 0, 0]
    assert "no pin is set to fewer than 2 replicas" in a.cli("raise", "precious").out


def test_seeds_on_one_node_bring_all_together_after_all_addresses_have_changed(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    for machine in cluster:
        machine.options |= {"node.listen": f"{machine.host.ip}:4802", "cluster.seeds": ""}
    restart(*cluster)
    until(lambda: state(a, b) == state(a, c) == "dead", "a is alone")
    assert "[cluster] seeds" in reasons(a), "it says what to edit"
    a.options["cluster.seeds"] = f"{b.host.ip}:4802, {c.host.ip}:4802"
    a.reload()
    until(lambda: all(it.ask("status").members["alive"] == 3 for it in cluster), "they have met")


def assert_shortage_reported(machine):
    status = machine.ask("status")
    assert (status.verdict, status.reasons[0], status.replicas_possible) == ("degraded", SHORTAGE, 2)
    assert (status.left_bytes, status.time_to_go_s) == (0, None)
    with NodeClient(str(machine.control)) as client:
        assert client.room().copies == 2 and client.room().fits > 1_000_000
        assert HEALTHY not in client.transport.call(CLUSTER_SHARDS, None)
    assert "2 of 3 replicas, and no node for a third" in machine.cli("status", code=1).out
    for words in ["status", "--verbose"], ["top"], ["df"], ["explain", "file"]:
        text = machine.cli(*words, code=None).out
        assert SHORTAGE in text and not re.search("to go|taken over|all fully replicated|nothing to do", text), text


def test_three_replicas_on_two_nodes(folder):
    a, b, c = cluster = start(folder, [0, 0, 0], cluster__replicas="3")
    pin(a, "file")
    await_healthy(a)
    log = watch_log(a)
    c.crash()
    assert_shortage_reported(a)
    kill(cluster, c)
    pass_out_after()
    assert "c" not in next(iter(a.ask("explain", "file"))).owners
    assert_shortage_reported(a)
    assert gauge(a, "below_blocks") + gauge(b, "below_blocks") == 1
    assert (gauge(a, "replicas_possible"), gauge(a, "replicas_wanted")) == (2, 3)
    until(lambda: str(log).count(f"warning unhealthy: {SHORTAGE}") == 1, "the log tells of it")
    assert str(log).count("warning member c is dead") == 1
    pin(a, "another")
    a.cli("forget", "c")
    await_healthy(a)


def await_voters(machine):
    """Return the view of the ledger, once it has three voters and no node lags."""
    def settled():
        ledger = machine.ask("status").ledger
        is_settled = ledger and ledger.leader and len(ledger.voters) == 3
        return is_settled and all((it.state, it.lag) == ("ok", 0) for it in ledger.nodes) and ledger

    return until(settled, "there are three voters")


def test_voters_are_shown_counted_and_drained(folder):
    cluster = start(folder, [0] * 4)
    assert cluster[0].ask("status").ledger is None
    make_key(cluster[0].control)
    ledger = await_voters(cluster[1])
    roles = {it.name: it.role for it in ledger.nodes}
    leader, learner, voter, _ = sorted(cluster, key=lambda it: roles[it.name])
    for words in ["status", "--verbose"], ["top"]:
        assert f"leader {leader}; voters {', '.join(ledger.voters)}" in voter.cli(*words, code=None).out
    for machine, expected in (leader, [1, 1, 3, 0]), (voter, [0, 1, 3, 0]), (learner, [0, 0, 3, 0]):
        assert [gauge(machine, f"raft_{it}") for it in ("is_leader", "is_voter", "voters", "lag_entries")] == expected

    leader.cli("can-stop")
    voter.crash()
    assert f"1 would be left; bring back {voter} first" in leader.cli("can-stop", code=1).err
    learner.cli("can-stop")
    voter.start()
    await_voters(learner)
    leader.cli("drain", "--wait")
    assert leader.name not in learner.ask("status").ledger.voters


def test_a_catalog_that_lost_records_is_a_problem_until_it_meets_a_whole_one(folder):
    a, b = start(folder, [0, 0])
    pin(a, "file")
    await_healthy(a)
    stop(a, b)
    for path in a.system.path.glob("catalog.*"):
        path.unlink()
    log = watch_log(a)
    a.start()
    assert verdict(a) == "at-risk" and gauge(a, "problems") == 1
    assert "! the catalog of a" in a.cli("doctor", code=1).out
    until(lambda: "warning unhealthy: the catalog of a" in str(log), "the log tells of it")
    b.start()
    await_healthy(b)
    assert gauge(a, "problems") == 0
