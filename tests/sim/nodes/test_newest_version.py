"""A node that may have missed a store catches up, or says that it cannot tell the newest version."""

import logging.handlers
import time

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, pass_time, until
from devtools.sim.network import NETWORK
from p2pfs import errors
from p2pfs.catalog.anti_entropy import AntiEntropy
from tests.sim.nodes.clusters import boot, kill, read, requests, start, stop, store
from tests.sim.nodes.versions import read_offline, write_tree

NOTICED_WITHIN_S = 8
"""The bound that docs/internals/CATALOG.md states."""


def without_background_syncs():
    """Only a request then makes a node catch up."""
    AntiEntropy._sync_round = lambda self: HOUR_S


def with_workstation(folder, servers):
    cluster = start(folder, [0] * servers, cluster__replicas="3")
    workstation = cluster.add_machine(node__always_on="no")
    until(lambda: workstation.ask("status").members["alive"] == servers + 1, "it has joined")
    return cluster, workstation


def test_a_workstation_that_starts_without_its_servers_rolls_no_folder_back(folder):
    cluster, workstation = with_workstation(folder, 2)
    servers, work = cluster.machines[:2], write_tree(folder / "work", {"old": b"old"})
    servers[0].ask("store", work)
    gevent.sleep(30)
    stop(workstation)
    servers[0].ask("store", write_tree(work, {"new": b"new"}))
    stop(*servers)
    pass_time(3 * HOUR_S)
    boot(workstation)
    for words in (["get", "--update", "--delete", "work", work], ["cat", "work/old"], ["ls", "--versions", "work"]):
        assert "--offline takes the newest" in workstation.cli(*words, code=11).err
    assert sorted(path.name for path in work.iterdir()) == ["new", "old"]
    assert read_offline(workstation, "work/old") == b"old"
    boot(*servers)
    assert until(lambda: read(workstation, "work/new"), "it has caught up") == b"new"


def test_offline_says_how_old_the_knowledge_is(folder):
    cluster, workstation = with_workstation(folder, 1)
    store(cluster[0], b"x")
    gevent.sleep(30)
    warnings = logging.handlers.BufferingHandler(10)
    logging.getLogger("p2pfs.client").addHandler(warnings)
    workstation.cli("--offline", "stat", "file")
    assert not warnings.buffer
    kill(cluster, cluster[0])
    pass_time(3 * HOUR_S)
    workstation.cli("--offline", "stat", "file")
    assert ", 3 h" in warnings.buffer[0].getMessage()


@pytest.mark.parametrize("absence", ["off", "frozen", "cut off"])
def test_a_node_that_was_away_answers_with_the_new_version_at_once(folder, absence):
    without_background_syncs()
    a, _, c = cluster = start(folder, [0, 0, 0])
    store(a, b"old")
    assert read(c, "file") == b"old"
    with cluster.partition([c]):
        {"off": c.crash, "frozen": c.pause}.get(absence, bool)()
        store(a, b"new")
        gevent.sleep(NOTICED_WITHIN_S)
    {"off": c.start, "frozen": c.resume}.get(absence, bool)()
    assert until(lambda: read(c, "file"), "it answers") == b"new"


@pytest.mark.parametrize("size", [3, 7])
def test_a_node_notices_within_the_bound_that_it_is_cut_off(folder, size):
    a, *_, last = cluster = start(folder, [0] * size, cluster__replicas=str(size))
    cid = store(a, b"old").cid
    gevent.sleep(30)
    assert read(last, "file") == b"old"
    with cluster.partition([last]):
        gevent.sleep(NOTICED_WITHIN_S)
        with pytest.raises(errors.Unavailable, match="may have missed a newer version"):
            read(last, "file")
        assert read(last, cid) == b"old"


def test_a_node_that_only_the_writer_cannot_reach_asks_the_others(folder):
    without_background_syncs()
    a, _, c = start(folder, [0, 0, 0])
    store(a, b"0")
    NETWORK.cut = {frozenset((a.name, c.name))}
    gevent.sleep(NOTICED_WITHIN_S)
    for content in (b"1", b"2"):
        store(a, content)
        assert read(c, "file") == content


def test_stores_and_removals_go_on_where_reads_by_name_do_not(folder):
    a, b, *_ = cluster = start(folder, [0] * 4)
    store(a, b"old", "other")
    with cluster.partition([a, b]):
        gevent.sleep(30)
        assert read(a, store(a, b"x").cid) == b"x"
        assert a.ask("remove", "other")
        with pytest.raises(errors.Unavailable):
            read(a, "file")


def test_absent_workstations_and_a_dead_minority_do_not_count_against_a_node(folder):
    cluster = start(folder, [0] * 5, cluster__replicas="5")
    workstations = [cluster.add_machine(node__always_on="no") for _ in range(2)]
    until(lambda: cluster[0].ask("status").members["alive"] == 7, "they have joined")
    store(cluster[0], b"x")
    kill(cluster, *workstations, *cluster.machines[3:5])
    assert read(cluster[0], "file") == b"x"


def test_a_healthy_cluster_pays_no_round_trip(folder):
    without_background_syncs()
    a, b, _ = start(folder, [0, 0, 0], cluster__replicas="3")
    gevent.sleep(30)
    store(a, b"first")
    read(b, "file")
    syncs, begin = requests("DIGESTS"), time.monotonic()
    for number in range(20):
        store(a, b"%d" % number)
        assert read(b, "file") == b"%d" % number
        gevent.sleep(5)
    assert (requests("DIGESTS"), requests("DECIDE")) == (syncs, 0) and time.monotonic() - begin > 100
