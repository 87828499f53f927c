"""Nodes join, drain, and are forgotten or replaced while files are being stored and read."""

import gevent
import pytest

from devtools.sim.cluster import until
from p2pfs import errors, metrics
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    blocks_of,
    kill,
    layout,
    leaves,
    planned,
    read,
    start,
    state,
    store,
    total,
    under_load,
    verdict,
)


def populate(cluster, count=24):
    files = {store(cluster[0], content := leaves(count)).cid: content}
    cluster.settle()
    return files


def is_replicated(cluster, machines, files):
    """Return whether these machines have every root, and two replicas of every leaf."""
    def copies(block):
        return sum(block in it.system.blocks for it in machines)

    blocks = (it for cid in files for it in blocks_of(cluster, cid))
    return all(copies(it) >= 2 for it in blocks) and all(copies(it.multihash) == len(machines) for it in files)


def await_planned(cluster, files):
    cluster.settle()
    until(lambda: layout(cluster) == {it for cid in files for it in planned(cluster, cid)}, "all is in place")


def test_a_node_that_joins_under_load_gets_its_share(folder):
    cluster = start(folder, [0, 0, 0])
    files = populate(cluster)
    with under_load(cluster[1], files):
        new = cluster.add_machine()
        gevent.sleep(3)
    await_planned(cluster, files)
    assert new.engine.audit.resync.fetched_blocks <= len(new.system.blocks)


def test_a_full_joining_node_does_not_fetch_what_it_has_to_refuse(folder):
    def is_displaced():
        health = small.ask("status").health
        return health.displaced_blocks > 0 and not health.missing_blocks

    cluster = start(folder, [0, 0])
    files, small = populate(cluster), cluster.add_machine(storage__max_size="1MiB")
    until(is_displaced, "it knows that others hold its share")
    until(lambda: verdict(cluster[0]) == "healthy", "all is well")
    assert any("no free space" in it and " c" in it for it in cluster[0].ask("status").reasons)
    assert is_replicated(cluster, cluster.machines, files)
    fetched = total(metrics.BLOCKS_FETCHED)
    small.ask("audit", wait=True)
    assert total(metrics.BLOCKS_FETCHED) <= fetched + 1 and is_displaced()


@pytest.mark.trouble
def test_a_drain_under_load_hands_over_all_blocks_although_a_member_is_full(folder):
    cluster = start(folder, [0, 0, 0])
    cluster.add_machine(storage__max_size="2100KiB")  # eight leaves, and the branches
    leaving, stay = cluster[2], [cluster[0], cluster[1], cluster[3]]
    until(lambda: all(it.ask("status").members["alive"] == 4 for it in cluster), "they have met")
    old = populate(cluster)
    with under_load(cluster[0], files := dict(old)):
        done = leaving.ask("drain", wait=True)
        assert is_replicated(cluster, stay, old), "the operator may switch it off at once"
    assert done.is_drained and not done.left_blocks and state(stay[0], leaving) == "draining"
    until(lambda: is_replicated(cluster, stay, files), "the others have what came last")
    leaving.stop()
    until(lambda: all(state(it, leaving) in (None, "left") for it in stay), "it has left")
    cluster.remove_machine(leaving)
    cluster.settle()


def test_a_drain_resumes_after_a_crash_and_can_be_cancelled(folder):
    *stay, leaving = cluster = start(folder, [0, 0, 0], repair__rate=str(2 * LEAF_BYTES))
    files = populate(cluster)
    begun = leaving.ask("drain")
    assert begun.is_draining and not begun.is_drained
    until(lambda: total(metrics.BLOCKS_REPAIRED) > 2, "it has begun")
    leaving.crash()
    assert not is_replicated(cluster, stay, files), "the crash came too late"
    leaving.start()
    assert leaving.ask("status").is_draining and leaving.ask("drain", wait=True).is_drained
    assert is_replicated(cluster, stay, files)
    assert not leaving.ask("drain", cancel=True).is_draining
    await_planned(cluster, files)
    assert len(leaving.system.blocks) > 5
    leaving.crash()
    leaving.start()
    assert not leaving.ask("status").is_draining


def test_a_drain_is_refused_when_too_few_would_remain(folder):
    a, b = start(folder, [0, 0])
    with pytest.raises(errors.TooFewNodes, match=r"2 replicas.*\ba\b"):
        b.ask("drain")
    assert not b.ask("status").is_draining and state(a, b) == "alive"


def test_forget_removes_only_dead_members(folder):
    a, b, gone = cluster = start(folder, [0, 0, 0])
    with pytest.raises(errors.Refused):
        a.ask("forget", gone.name)
    with pytest.raises(errors.NotFound, match="b, c"):
        a.ask("forget", "nobody")
    files = populate(cluster, 8)
    kill(cluster, gone)
    assert a.ask("forget", gone.name).name == gone.name
    until(lambda: {state(a, gone), state(b, gone)} <= {None, "left"}, "all have heard of it")
    until(lambda: is_replicated(cluster, [a, b], files), "its copies are made up for, long before `out_after`")
    gone.start()
    until(lambda: state(a, gone) == "alive", "it is a member again")


@pytest.mark.trouble
def test_a_replaced_node_costs_no_data(folder):
    a, _, broken = cluster = start(folder, [0, 0, 0])
    files = populate(cluster)
    with under_load(a, files):
        kill(cluster, broken)
        old_id = broken.options.pop("node.id")
        broken.system.wipe()
        broken.start()  # under the old name and address
        until(lambda: [it.name for it in a.ask("peers")].count(broken.name) == 2, "it is new")
        assert a.ask("forget", broken.name).id == old_id
    await_planned(cluster, files)
    assert all([peer.state for peer in it.ask("peers")] == ["alive"] * 3 for it in cluster)
    assert all(read(broken, cid) == content for cid, content in files.items())


def test_new_nodes_that_have_met_each_other_still_join_a_seed_that_was_silent(folder):
    cluster = start(folder, [0])
    cid = store(cluster[0], content := leaves(1)).cid
    cluster[0].pause()
    first, second = cluster.add_machine(), cluster.add_machine()
    until(lambda: first.ask("status").members["alive"] == 2, "the new nodes have met")
    gevent.sleep(90)
    cluster[0].resume()
    until(lambda: all(it.ask("status").members["alive"] == 3 for it in cluster), "all have met")
    assert read(second, cid) == content
