"""Garbage is collected while some members are dead, and no acknowledged write is lost (pins/inform_holders.py)."""

import contextlib

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.loop import LOOP, in_background
from p2pfs import errors
from p2pfs.catalog.anti_entropy import MET_PREFIX
from p2pfs.gateway.common.node_client import NodeClient
from tests.sim.nodes.buckets import by_role, get, put, with_bucket
from tests.sim.nodes.clusters import (
    block_of,
    blocks_of,
    collect,
    kill,
    layout,
    leaf_on,
    leaves,
    names,
    pass_out_after,
    read,
    start,
    store,
)
from tests.sim.nodes.uploads import KEY, OpenUpload


def five(folder):
    cluster = start(folder, [0] * 5)
    gevent.sleep(5)
    return cluster


def rename(machine, name, to):
    machine.ask("rename", name, to)


def await_split(cluster, side):
    def is_split(machine):
        others = [it.name for it in cluster if (it in side) != (machine in side)]
        return [it.name for it in machine.engine.cluster.dead_members()] == others

    until(lambda: all(map(is_split, cluster)), "each side takes the other for dead")


def fails(call, error, match=None):
    """Make a call in the background that has to fail, and return a function that waits for that."""
    def run():
        with pytest.raises(error, match=match):
            call()

    return in_background(run)


def holders(cluster, content):
    return {name for name, block in layout(cluster) if block == block_of(content)}


def test_space_returns_while_fewer_than_half_are_dead(folder):
    a, b, c, d, e = cluster = five(folder)
    gone, kept = blocks_of(cluster, store(a, leaves(6)).cid), leaves(6)
    store(a, kept, "kept")
    kill(cluster, d, e)
    pass_out_after()
    a.ask("remove", "file")
    assert not collect(a, b, c)
    assert {name for name, block in layout(cluster) if block in gone} <= {"d", "e"}
    d.start(), e.start()
    cluster.settle()
    assert names(d) == {"kept"} and read(e, "kept") == kept


def test_with_half_of_them_dead_it_says_for_whom_it_waits(folder):
    a, b, c, d = cluster = start(folder, [0] * 4)
    store(a, content := leaf_on(a, b))
    kill(cluster, c, d)
    a.ask("remove", "file")
    assert collect(a).startswith("c, d: dead") and holders(cluster, content) == {"a", "b"}


def test_it_waits_for_a_member_that_it_has_not_met_since_the_upgrade(folder):
    a, _, c = cluster = start(folder, [0] * 3)
    kill(cluster, c)
    catalog = a.engine.catalog
    a.call(lambda: catalog.run(catalog.catalog.set_meta, MET_PREFIX + a.engine.cluster.dead_members()[0].id, ""))
    assert collect(a).startswith("c: dead")


def test_a_pin_that_misses_the_holders_of_its_blocks_is_not_acknowledged(folder):
    a, b, c, d, _ = cluster = five(folder)
    content = leaf_on(c, d)
    with contextlib.ExitStack() as stack:
        with Gate(a.engine.catalog, "publish") as publishing:
            storing = fails(lambda: store(a, content), errors.TooFewNodes, "lost before its commit")
            publishing.wait()
            stack.enter_context(cluster.partition([a, b]))
        storing()


@pytest.mark.parametrize("policy", [{"replicas": 2}, {"parity": "2+1"}])
def test_a_pin_that_misses_one_holder_is_acknowledged(folder, policy):
    a, *_, e = five(folder)
    with Gate(a.engine.catalog, "publish") as publishing:
        storing = in_background(lambda: store(a, leaves(12), **policy))
        publishing.wait()
        e.crash()
    assert e.name in storing().nodes


def test_a_store_on_the_far_side_survives_although_the_near_side_collects_the_same_block(folder):
    a, b, c, d, e = cluster = five(folder)
    store(a, content := leaf_on(a, c), "old")
    with cluster.partition([a, b]):
        await_split(cluster, [a, b])
        store(a, content, "new")
        pass_out_after()
        c.ask("remove", "old")
        assert not collect(c, d, e) and holders(cluster, content) == {"a", "b"}
    cluster.settle()
    assert read(e, "new") == content


def test_a_rename_on_the_far_side_needs_its_blocks_there(folder):
    a, b, c, d, e = cluster = five(folder)
    store(a, leaf_on(c, d), "near")
    store(a, content := leaf_on(a, c), "far")
    with cluster.partition([a, b]):
        await_split(cluster, [a, b])
        with pytest.raises(errors.TooFewNodes, match="cannot be read from the members that answer"):
            rename(a, "near", "lost")
        rename(a, "far", "renamed")
        assert holders(cluster, content) >= {"a", "b"}
        c.ask("remove", "near"), c.ask("remove", "far")
        assert not collect(c, d, e)
    cluster.settle()
    assert names(e) == {"renamed"} and read(e, "renamed") == content


def test_a_rename_that_failed_on_the_far_side_is_checked_again_when_it_is_repeated(folder):
    a, b, c, d, _ = cluster = five(folder)
    store(a, leaf_on(c, d), "near")
    until(lambda: a.call(lambda: a.engine.anti_entropy.is_up_to_date), "it has synced with all")
    with cluster.partition([a, b]):
        for _ in range(2):  # the first try leaves its pin, since nobody counts as dead yet
            with pytest.raises(errors.TooFewNodes):
                rename(a, "near", "lost")
            assert names(a) == {"near", "lost"}


@pytest.mark.parametrize("absence", ["stop", "pause"])
def test_a_member_that_returns_renames_nothing_that_was_collected_meanwhile(folder, absence):
    a, b, c = cluster = start(folder, [0] * 3)
    store(a, leaf_on(b, c))
    gevent.sleep(5)
    getattr(a, absence)()
    until(lambda: all(it.engine.cluster.dead_members() for it in (b, c)), "it counts as dead")
    b.ask("remove", "file")
    assert not collect(b, c)
    with contextlib.ExitStack() as gates:
        for it in (b, c):
            gates.enter_context(Gate(it.engine.anti_entropy, "_differences"))
        a.start() if absence == "stop" else a.resume()
        gates.enter_context(Gate(a.engine.anti_entropy, "_differences"))
        gevent.sleep(10)
        with pytest.raises(errors.TooFewNodes):
            rename(a, "file", "broken")
    cluster.settle()
    assert not names(b)


def change_address(membership):
    membership.update_self(addresses=(*membership.me.addresses, "192.0.2.1:4801"))


def hear_old_suspicion(membership):
    membership.merge(LOOP.time, [membership.me._replace(state="suspect", accuser="0" * len(membership.me.id))], "")


@pytest.mark.parametrize("on_waking", [bool, change_address, hear_old_suspicion])
def test_an_upload_that_slept_through_a_collection_replaces_no_object(folder, on_waking):
    """A new incarnation overrules the report of its death, which it then never hears."""
    cluster = with_bucket(folder, [0] * 3)
    b, c, a = by_role(cluster)
    put(b, KEY.key, b"sound")
    upload = OpenUpload(NodeClient(str(a.control)), leaf_on(b, c))
    with Gate(a.engine.proposer._forward_batcher, "submit") as submitting, contextlib.ExitStack() as network:
        committing = fails(upload.commit, errors.P2pfsError)
        submitting.wait()
        with a.process.suspended():
            until(lambda: all(it.engine.cluster.dead_members() for it in (b, c)), "it counts as dead")
            pass_time(DAY_S + HOUR_S)
            assert not collect(b, c)
            network.enter_context(cluster.partition([a]))
        a.call(lambda: on_waking(a.engine.cluster.membership))
        network.close()
        gevent.sleep(5)
    committing()
    gevent.sleep(20)
    assert get(b, KEY.key) == b"sound"
