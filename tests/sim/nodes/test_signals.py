"""An idle loop wakes for a change or a deadline, and for nothing else."""

import collections
import os
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from devtools.sim.cluster import until
from devtools.sim.gate import Gate
from p2pfs import errors, green
from p2pfs.cluster.seeds import MAX_RETRY_S
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.raft.messages import VoteResponse
from tests.sim.nodes.buckets import with_bucket
from tests.sim.nodes.clusters import leaves, pin, start, store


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
    raft_node = node.engine.raft_node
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
    replicated = node.engine.catalog
    if cause == "purge":
        assert node.call(lambda: replicated.purge(int(time.time() * 1000)))
    else:
        (node.system.path / "catalog.jsonl").write_bytes(b"")
        node.call(replicated.check)
    assert replicated.catalog.is_journal_behind
    until(lambda: not replicated.catalog.is_journal_behind, "it is rewritten", 7)


@pytest.mark.parametrize("old_seeds", [(), ("127.0.0.1:98",)])
def test_new_seeds_are_contacted_at_once_and_once(folder, old_seeds):
    engine = start(folder, [0])[0].engine
    engine.gossip.set_seeds(old_seeds)
    green.sleep(3 * MAX_RETRY_S + 5)
    identify = engine.cluster.peers.identify = Mock(side_effect=errors.Unreachable("it is off"))
    engine.gossip.set_seeds(("127.0.0.1:99",))
    green.sleep(1.5)
    assert identify.call_count == 1
    green.sleep(1)
    assert identify.call_count == 2, "after the shortest backoff"


def idle_machine(folder, disks=4):
    (machine,) = cluster = start(folder, [disks], **{"cluster__parity": "3+1"} if disks else {})
    store(machine, leaves(6))
    cluster.settle()
    green.sleep(140.4)  # between the deadlines of its loops
    return machine


@pytest.mark.parametrize("disks", [0, 4])
def test_the_loops_of_an_idle_node_do_not_keep_each_other_awake(folder, disks):
    def counting(worker, step, *rest):
        return loop(worker, lambda: steps.update([worker.name]) or step(), *rest)

    steps, loop = collections.Counter(), green._Worker.loop
    green._Worker.loop = counting
    idle_machine(folder, disks)
    steps.clear()
    green.sleep(300)
    often = {name for name, count in steps.items() if count > 75}
    assert often - {"disks/watch"} == {"listeners/watch", "clock/poll"}
    assert ("disks/watch" in often) == bool(disks)


def test_an_idle_node_tells_the_members_of_a_lost_disk_within_two_seconds(folder):
    machine = idle_machine(folder)
    machine.pull(machine.drives[-1])
    green.sleep(2.1)
    assert machine.engine.cluster.membership.me.absent_disks == 1


def test_an_idle_node_tells_the_members_of_a_full_disk_within_two_seconds(folder):
    machine = idle_machine(folder)
    drive = machine.drives[-1]
    drive.ballast_bytes = drive.size_bytes
    green.sleep(2.1)
    assert len(machine.engine.cluster.membership.me.full_disks) == 1


def test_an_idle_disk_that_hangs_is_stalled_and_hides_no_other(folder):
    def statvfs(path):
        if path == hanging.path:
            gated.statvfs(path)
        return real(path)

    machine = idle_machine(folder)
    _, hanging, *_, last = machine.engine.disk_manager.disks.disks
    real, gated, os.statvfs = os.statvfs, Mock(), statvfs
    with Gate(gated, "statvfs"):
        machine.pull(machine.mounted[Path(last.path)])
        green.sleep(2.1)
        assert not last.is_readable
        green.sleep(machine.read_config().storage.disk_timeout)
        assert hanging.stalled_s


def test_the_audit_of_stripes_hears_at_once_of_what_the_rebalancer_leaves_to_it(folder):
    engine = idle_machine(folder).engine
    engine.local.store.duplicated.shards.add(0)
    engine.disk_manager._pass_due.notify()
    green.sleep(0.1)
    assert not engine.local.store.duplicated and not engine.audit.backlog.stripe_blocks
