"""An idle loop wakes for a change or a deadline, and for nothing else."""

import time

import pytest

from devtools.sim.cluster import until
from p2pfs import green
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.raft.messages import VoteResponse
from tests.sim.nodes.buckets import with_bucket
from tests.sim.nodes.clusters import pin, start


def start_loop():
    def step():
        times.append(round(time.monotonic() - began, 3))
        green.sleep(1)
        return green.Idle(min_s=5, max_s=100)

    group, signal, times, began = green.Group("test"), green.Signal(), [], time.monotonic()
    group.loop("idle", step, wakes_on=[signal])
    return signal, times


def test_without_a_change_it_waits_for_its_deadline():
    _, times = start_loop()
    green.sleep(250)
    assert times == [0, 101, 202]


def test_a_change_wakes_it_at_once():
    signal, times = start_loop()
    green.sleep(30)
    signal.notify()
    green.sleep(50)
    assert times == [0, 30]


def test_changes_share_the_next_step():
    signal, times = start_loop()
    for _ in range(8):
        green.sleep(0.5)
        signal.notify()
    green.sleep(50)
    assert times == [0, 6]


def test_a_change_during_a_step_is_not_missed():
    signal, times = start_loop()
    green.sleep(0.5)
    signal.notify()
    green.sleep(50)
    assert times == [0, 6]


def test_a_sole_leader_that_is_deposed_leads_again_soon(folder):
    (node,) = with_bucket(folder, [0])
    green.sleep(3)
    raft_node = node.services.raft_node
    later_term = VoteResponse(raft_node.raft.term + 1, False, False, False)
    node.call(lambda: raft_node.enqueue(raft_node.raft.receive(since_boot_s(), "x/y", later_term)))
    assert not raft_node.raft.is_leader
    until(lambda: raft_node.raft.is_leader, "it leads", 5)


@pytest.mark.parametrize("cause", ["purge", "damage"])
def test_an_invalid_journal_is_rewritten_soon(folder, cause):
    (node,) = start(folder, [0])
    pin(node, "one", "two")
    node.cli("rm", "one")
    green.sleep(7)
    replicated = node.services.replicated_catalog
    if cause == "purge":
        assert node.call(lambda: replicated.purge(int(time.time() * 1000)))
    else:
        (node.system.path / "catalog.jsonl").write_bytes(b"")
        node.call(replicated.check)
    assert replicated.catalog.is_journal_behind
    until(lambda: not replicated.catalog.is_journal_behind, "it is rewritten", 7)
