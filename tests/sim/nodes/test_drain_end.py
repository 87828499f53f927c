"""A drain ends only when the node knows that nothing needs the blocks that leave with it, and then soon."""

import contextlib
import itertools

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import HOUR_S, pass_time, until
from devtools.sim.gate import Gate, before
from devtools.sim.loop import in_background
from devtools.sim.network import NETWORK
from p2pfs import errors
from p2pfs.content.stripes.components import StripeStore
from p2pfs.repair.mark.live_set import LiveSet
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import by_role, put, with_bucket, without_rows
from tests.sim.nodes.catalogs import hide_oldest_of_three_pins
from tests.sim.nodes.clusters import LEAF_BYTES, block_of, leaf_on, leaves, promise, start, store
from tests.sim.nodes.large_store import large_store


@pytest.mark.parametrize("parity", ["off", "2+1"])
def test_a_node_without_the_rows_is_not_drained(folder, parity):
    cluster = with_bucket(folder, [0, 0, 0, 0], cluster__parity=parity)
    put(cluster[0], "key", leaves(12))
    promise(cluster, cluster[0].ask("stat", "s3://bkt/key").cid)
    with without_rows(learner := by_role(cluster)[-1]):
        assert "rebuilding its metadata" in learner.ask("can_stop").reasons[0]
        for _ in range(12):
            assert not (progress := learner.ask("drain", wait=False)).is_drained
            gevent.sleep(3)
        assert "ledger" in progress.waits_for
    until(lambda: learner.ask("drain", wait=False).is_drained, "it is drained")
    learner.stop()
    cluster.remove_machine(learner)
    cluster.promises.check("drained", "it has left")


def test_a_drain_hands_over_the_blocks_of_a_pin_that_its_last_sync_brings(folder):
    def refuse(*args, **options):
        raise errors.NoSpace("the catalog's disk is full")

    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    cluster.settle()
    gevent.sleep(10)
    b.engine.catalog.merge = refuse
    with pytest.raises(errors.TooFewNodes):  # but the pin stays
        store(a, content := leaf_on(b))
    gevent.sleep(3)
    del b.engine.catalog.merge
    assert b.ask("drain", wait=True).is_drained
    assert block_of(content) in a.system.blocks


def test_a_drain_waits_for_a_dead_member_that_may_have_the_pin_of_a_block(folder):
    a, b, _ = cluster = start(folder, [0, 0, 0], cluster__replicas="1")
    cluster.settle()
    with contextlib.ExitStack() as stack:
        before(a.engine.catalog, "publish", lambda: stack.enter_context(cluster.partition([a])))
        with pytest.raises(errors.TooFewNodes):  # but the pin stays
            store(a, content := leaf_on(b))
        gevent.sleep(20)
        until(lambda: "the pins of a" in b.ask("drain", wait=False).waits_for, "it waits")
    assert b.ask("drain", wait=True).is_drained
    assert [it is not b for it in cluster if block_of(content) in it.system.blocks] == [True]


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_drain_waits_while_its_leaves_may_be_below_an_unreadable_branch(folder, is_given_up):
    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    store(a, leaf_on(b), "removed")
    a.ask("remove", "removed")
    root = store(a, content := leaves(8)).cid.multihash
    delete(cluster.drives, lambda block, _: block == root)
    b.ask("gc")
    b.ask("drain", wait=False)
    until(lambda: "cannot be read" in b.engine.audit.drain_obstacle, "it waits")
    assert not b.ask("drain", wait=False).is_drained
    a.ask("remove", "file") if is_given_up else store(a, content, "again")
    assert b.ask("drain", wait=True).is_drained


def test_a_drain_does_not_trust_the_walk_of_a_damaged_catalog(folder):
    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    store(a, content := leaf_on(b), "two")
    store(a, leaf_on(a), "one")
    store(a, leaf_on(a), "other")
    cluster.settle()
    hide_oldest_of_three_pins(b)
    b.ask("gc")
    a.call(a.engine.audit.resync.stop)  # it has other blocks to fetch first
    for _ in range(10):
        assert not b.ask("drain", wait=False).is_drained or block_of(content) in a.system.blocks
        gevent.sleep(2)
    assert b.engine.catalog.catalog.quarantined


def test_a_drain_ends_although_another_catalog_is_full(folder):
    a, b, c = start(folder, [0, 0, 0], cluster__replicas="1")
    store(a, leaf_on(b), "removed")
    a.ask("remove", "removed")
    gevent.sleep(15)
    c.engine.catalog.catalog.max_records = 1
    store(a, leaf_on(a))
    assert b.ask("drain", wait=True).is_drained


def test_a_drain_waits_until_every_member_has_heard_of_it(folder):
    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    cluster.settle()
    content, a.engine.cluster.changed = leaf_on(b), lambda: None
    until(lambda: "a to hear of the drain" in b.ask("drain", wait=False).waits_for, "it waits")
    store(a, content)
    del a.engine.cluster.changed
    a.call(a.engine.cluster.changed)
    assert b.ask("drain", wait=True).is_drained and block_of(content) in a.system.blocks


def test_a_drain_names_the_member_that_it_cannot_reach(folder):
    cluster = start(folder, [0, 0, 0], cluster__replicas="1")
    cluster.create_bucket("bkt")
    a, b, c = by_role(cluster)
    store(a, leaf_on(b, a))
    cluster.settle()
    NETWORK.cut.add(frozenset([b.name, c.name]))
    until(lambda: f"{c.name} to answer" in b.ask("drain", wait=False).waits_for, "it says so")
    NETWORK.cut.clear()
    assert b.ask("drain", wait=True).is_drained


@contextlib.contextmanager
def steady_deletes(machine):
    """Remove a pin every two seconds, so that every node walks about every ten."""
    def churn():
        for number in itertools.takewhile(lambda _: is_on, itertools.count()):
            store(machine, content, f"churn{number}")
            machine.ask("remove", f"churn{number}")
            gevent.sleep(2)

    content, is_on = leaf_on(machine), True
    churning = in_background(churn)
    yield
    is_on = False
    churning()


def slow_down(target, method, seconds):
    def slow(*args):
        gevent.sleep(seconds)
        return call(*args)

    call = getattr(target, method)
    setattr(target, method, slow)


def test_a_drain_ends_although_verification_outlasts_the_pause_between_walks(folder):
    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    store(a, leaf_on(b))
    cluster.settle()
    slow_down(b.engine.gc_roots, "check_complete", 15)
    with steady_deletes(a):
        until(lambda: b.ask("drain", wait=False).is_drained, "it is drained", 180)


def test_a_disk_is_drained_although_verification_outlasts_the_pause_between_walks(folder):
    (a,) = cluster = start(folder, [3])
    store(a, leaves(4))
    cluster.settle()
    slow_down(a.engine.gc_roots, "check_complete", 15)
    bay = max(a.bays, key=lambda it: len(a.bays[it].blocks))
    with steady_deletes(a):
        until(lambda: a.ask("drain_disk", str(bay)).mode == "drained", "it is drained", 180)


def drain_disk_with(machine, leaf):
    bay = next(bay for bay, drive in machine.bays.items() if block_of(leaf) in drive.blocks)
    until(lambda: machine.ask("drain_disk", str(bay)).mode == "drained", "it is drained")


def test_a_draining_disk_hands_over_the_replicas_of_a_pin_that_the_audit_has_not_seen(folder):
    (a,) = cluster = start(folder, [4])
    store(a, content := leaves(8), "old", parity="2+1")
    cluster.settle()
    with Gate(a.engine.audit.passes, "run"):
        cluster.promises.make("new", store(a, content, "new", replicas=2).cid, Losses(1), 0, with_parity=False)
        blocks = {block_of(content[it : it + LEAF_BYTES]) for it in range(0, len(content), LEAF_BYTES)}
        bay = next(bay for bay, it in a.bays.items() if block_of(content[:LEAF_BYTES]) in it.blocks)
        a.ask("drain_disk", str(bay))
        until(lambda: blocks.isdisjoint(a.bays[bay].blocks), "the leaves have left")  # the rest waits for the audit
    until(lambda: a.ask("drain_disk", str(bay)).mode == "drained", "it is drained")
    cluster.settle()


def test_a_draining_disk_replaces_a_recent_copy_that_looks_surplus(folder):
    (a,) = cluster = start(folder, [4])
    store(a, leaf := leaves(1))
    cluster.settle()
    with Gate(a.engine.audit.horizon, "advance"):
        a.call(lambda: a.engine.stripes.here.put_replicas(block_of(leaf), memoryview(leaf), 3))
        drain_disk_with(a, leaf)
        assert sum(block_of(leaf) in it.blocks for it in a.drives) == 3


def test_a_drain_does_not_wait_a_day_for_the_blocks_of_a_removed_pin(folder):
    """Nobody fetches them, and the draining node's last walk was so long that its next is far off."""
    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    store(a, leaf_on(b))
    cluster.settle()
    b.engine.audit.backlog.schedule._walk_s = 3 * HOUR_S
    a.ask("remove", "file")
    gevent.sleep(20)
    until(lambda: b.ask("drain", wait=False).left_blocks, "it waits")
    pass_time(HOUR_S)
    until(lambda: b.ask("drain", wait=False).is_drained, "it is drained")


def test_a_drain_does_not_wait_a_day_for_a_branch_that_is_back(folder):
    cluster, _ = large_store(folder, [0, 0], cluster__replicas="1", repair__audit_interval="1m")
    a, b = cluster
    store(a, leaf_on(b), "removed")
    a.ask("remove", "removed")
    root = store(a, content := leaves(8)).cid.multihash
    delete(cluster.drives, lambda block, _: block == root)
    b.ask("gc")
    gevent.sleep(30)
    b.engine.audit.backlog.schedule._walk_s = 3 * HOUR_S
    b.engine.audit.retry_collection = lambda: None  # as after a timeout, which is no problem that gets resolved
    b.engine.audit.live_set.can_close_gap = lambda: False  # as if only the peer had the branch
    store(a, content, "again")
    until(lambda: "cannot be read" in b.ask("drain", wait=False).waits_for, "it waits")
    until(lambda: b.ask("drain", wait=False).is_drained, "it is drained")


def test_a_drain_does_not_keep_walking_for_a_branch_that_only_the_cache_has(folder):
    def read_others(block, into):
        if block == root.multihash:
            raise errors.Busy("too many open files")
        return read(block, into)

    (a, b), work = large_store(folder, [0, 0], cluster__replicas="1", repair__audit_interval="1m")
    root = store(a, leaves(4)).cid
    b.call(lambda: b.engine.fetcher.branch(root))
    read, b.engine.local.store.read = b.engine.local.store.read, read_others
    b.ask("gc")
    b.ask("drain", wait=False)
    gevent.sleep(30)
    work.clear()
    gevent.sleep(150)
    assert not work["walks"] and b.ask("drain", wait=False).is_drained


def test_a_drain_syncs_again_with_a_faulty_member(folder):
    a, b, c, _ = cluster = start(folder, [0, 0, 0, 0])
    store(a, leaf_on(b), "removed")
    a.ask("remove", "removed")
    cluster.settle()
    b.ask("gc")
    c.engine.local.store.fault = lambda: "the file system is read-only"
    until(lambda: any(it.fault for it in b.engine.cluster.members()), "the fault is known")
    anti_entropy = b.engine.anti_entropy
    anti_entropy.sync_all = lambda *_: {c.engine.cluster.id: "its catalog cannot be read"}
    until(lambda: "the pins of c" in b.ask("drain", wait=False).waits_for, "it waits")
    gevent.sleep(20)
    del anti_entropy.sync_all
    b.ask("gc")
    until(lambda: b.ask("drain", wait=False).is_drained, "it is drained", 30)


def test_a_draining_disk_waits_for_the_stripes_of_earlier_pins(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="2+1")
    store(a, leaves(2), "first")
    cluster.settle()
    StripeStore.add_unpinned_maps = lambda *_: None  # as if a comparison had dropped it
    bay = str(next(iter(a.bays)))
    with Gate(LiveSet, "add_new_pins"):
        promise(cluster, store(a, leaves(12)).cid, nodes=0)
        a.ask("drain_disk", bay)
        gevent.sleep(20)
    until(lambda: a.ask("drain_disk", bay).mode == "drained", "it is drained")
