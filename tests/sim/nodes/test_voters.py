"""Buckets stay available while their Raft leader stops, hangs, is slow or is out of reach, and after restarts."""

import itertools

import gevent
import pytest

from devtools.sim import threads
from devtools.sim.cluster import until
from devtools.sim.loop import LOOP, in_background
from devtools.sim.network import NETWORK
from p2pfs.ledger.rows import RowKey
from p2pfs.ledger.storage.raft_storage import RaftStorage
from tests.sim.nodes.buckets import by_role, change, get, has_objects, leader, put, rows, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    PausingSource,
    await_healthy,
    boot,
    kill,
    leaves,
    reasons,
    start,
    stop,
    store,
    watch_log,
)


def write(machine):
    return change(machine, (RowKey("filler", "", "key"), "{}"))


def read(machine):
    return rows(machine, "filler")[0].seq


def test_the_first_bucket_survives_its_founder(folder):
    a, b, _ = start(folder, [0, 0, 0])
    a.cli("s3", "mb", "first")
    a.crash()
    until(lambda: not b.cli("s3", "rb", "first", code=None).code, "the others have it", 20)


@pytest.mark.slow
def test_any_two_of_five_nodes_may_be_off(folder):
    cluster = with_bucket(folder, [0] * 5, 1, cluster__replicas="3")
    for number, pair in enumerate(itertools.combinations(cluster, 2)):
        kill(cluster, *pair)
        first, *others = cluster.running
        put(first, f"new{number}", b"%d" % number)
        assert all(has_objects(it, 1) and get(it, f"new{number}") == b"%d" % number for it in others), pair
        boot(*pair)
        await_healthy(*cluster, voters=5)


def test_a_reloaded_out_after_decides_when_a_voter_is_replaced(folder):
    cluster = with_bucket(folder, [0] * 4)
    first, voter, _, learner = by_role(cluster)
    kill(cluster, voter)
    gevent.sleep(10)
    assert voter.name in first.ask("status").ledger.voters
    first.options["repair.out_after"] = "5s"
    first.reload()
    until(lambda: learner.name in first.ask("status").ledger.voters, "the learner votes", 20)


def test_voters_spread_to_a_new_zone(folder):
    cluster = with_bucket(folder, [0] * 3, node__zone="old")
    new = cluster.add_machine(node__zone="new")
    until(lambda: cluster[0].ask("status").ledger.voters in (["a", "b", "d"], ["a", "c", "d"]), f"{new} votes")


def test_stopping_leader_is_replaced_while_it_finishes_its_requests(folder):
    def meanwhile():
        stopped.append(in_background(lambda: stop(old)))
        until(lambda: not old.control.exists(), "it no longer listens")
        for machine in others:
            assert write(machine) == read(others[-1])

    (old, *others), stopped = by_role(with_bucket(folder, [0] * 4)), []
    assert old.ask("store", PausingSource(leaves(5), 4 * LEAF_BYTES, meanwhile), name="slow"), "it was not cut off"
    stopped[0]()


def test_nodes_that_are_cut_off_from_the_leader_go_through_another_voter(folder):
    cluster = with_bucket(folder, [0] * 4)
    first, voter, relay, learner = by_role(cluster)
    NETWORK.cut |= {frozenset((first.name, it.name)) for it in (voter, learner)}
    for machine, other in ((voter, learner), (learner, voter)):
        assert write(first) == read(machine)
        assert write(machine) == read(first) == read(other)
        assert f"{machine} is cut off from the Raft leader" in reasons(machine)
    assert leader(cluster) is first
    voter.cli("ledger", "transfer-leader", relay)
    assert leader(cluster) is relay and write(voter) == read(learner)
    NETWORK.cut.clear()
    await_healthy(*cluster, voters=3)


def test_frozen_leader_is_replaced_and_leadership_transfers(folder):
    cluster = with_bucket(folder, [0] * 4, 1)
    frozen, *others = by_role(cluster)
    frozen.pause()
    assert all(has_objects(it, 1) for it in others)
    frozen.resume()
    await_healthy(*cluster, voters=3)
    _, target, _, learner = by_role(cluster)
    learner.cli("ledger", "transfer-leader", learner, code=9)
    learner.cli("ledger", "transfer-leader", target)
    assert leader(cluster) is target


def test_a_leader_with_a_slow_disk_hands_over(folder):
    def commit_slowly(*args, is_synced=True):  # SQLite syncs by itself, so a drive's delay would not reach it
        threads.block(0.5 * (is_synced and LOOP.process is slow.process))
        return commit(*args, is_synced=is_synced)

    cluster = with_bucket(folder, [0, 0, 0])
    slow, other, _ = by_role(cluster)
    commit, RaftStorage._commit = RaftStorage._commit, commit_slowly
    until(lambda: put(other, "key", b"") or leader(cluster) is not slow, "another node leads")


@pytest.mark.parametrize("first", ["stripe", "disks"])
def test_voters_keep_their_votes_when_all_restart_after_a_new_format(folder, first):
    """The first use of parity or disks rewrites `format`, by which a voter recognizes a copied data directory."""
    cluster = with_bucket(folder, [0, 0, 0])
    logs = [*map(watch_log, cluster)]
    if first == "stripe":
        store(cluster[0], leaves(4), parity="2+1")
    for machine in cluster:
        machine.crash()
        if first == "disks":
            cluster.add_drive(machine)
    boot(*cluster)
    assert "copied or restored" not in str(logs)
    put(cluster[0], "key")
