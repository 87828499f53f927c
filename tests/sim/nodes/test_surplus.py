"""Surplus copies go in the end, and none goes too early (docs/internals/REMOVAL.md)."""

import contextlib
import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.gate import Gate, before
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.repair.mark import live_set
from tests.sim.nodes.clusters import LEAF_BYTES, block_of, leaf_on, leaves, promise, start, store


def test_a_drain_keeps_the_replicas_of_a_pin_that_its_audit_has_not_seen_yet(folder):
    cluster, content = start(folder, [0, 0, 0]), leaves(12)
    store(cluster[0], content, "old", replicas=1)
    cluster.settle()
    with Gate(cluster[1].engine.audit.resync, "_fetch_all"), Gate(cluster[2].engine.audit.resync, "_fetch_all"):
        with Gate(cluster[0].engine.audit.passes, "run", is_after=True) as long_pass:
            cluster[0].ask("audit", wait=False)
            long_pass.wait()
            promise(cluster, store(cluster[0], content, "new").cid)
            cluster[0].ask("drain", wait=False)
            gevent.sleep(2)
        gevent.sleep(5)
    until(lambda: cluster[0].ask("drain", wait=False).is_drained, "it is drained")


def test_a_disk_with_replicas_in_stripes_is_drained_although_a_new_member_takes_nothing(folder):
    cluster, content = start(folder, [5]), leaves(8)
    store(cluster[0], content, "coded", parity="2+1")
    promise(cluster, store(cluster[0], content, "replicated").cid, 1, 0)
    cluster.settle()
    newcomer = cluster.add_machine()
    with Gate(newcomer.engine.local, "put"), Gate(newcomer.engine.audit.resync, "_fetch_all"):
        gevent.sleep(5)
        until(lambda: cluster[0].ask("drain_disk", str(next(iter(cluster[0].bays)))).mode == "drained", "it is drained")


def test_the_live_set_has_its_blocks_while_a_walk_replaces_it(folder):
    cluster = start(folder, [0])
    block = store(cluster[0], leaves(1)).cid.multihash
    cluster.settle()
    live_set = cluster[0].engine.audit.live_set
    with Gate(live_set.table, "find") as finding:
        looking = in_background(lambda: cluster[0].call(lambda: live_set.look_up([block])))
        finding.wait()
        cluster[0].ask("audit", wait=True)
    assert block in looking()
    with Gate(live_set.table, "close", is_after=True) as closing:
        cluster[0].ask("audit", wait=False)
        closing.wait()
        assert block in live_set.look_up([block])


def test_a_drain_ends_while_a_store_runs(folder):
    cluster, content = start(folder, [0, 0, 0, 0]), leaves(6)
    promise(cluster, store(cluster[1], content, "coded", parity="2+1").cid)
    with Gate(cluster[1].engine.catalog, "superseding") as pinning:
        storing = in_background(lambda: store(cluster[1], content, "replicated"))
        pinning.wait()
        until(lambda: cluster[0].ask("drain", wait=False).is_drained, "it is drained", seconds=20)
    promise(cluster, storing().cid)


def test_surplus_replicas_go_although_a_member_with_a_failed_disk_takes_no_pins(folder):
    def refuse(records):
        raise errors.NoSpace("the file system is read-only")

    cluster = start(folder, [0, 0, 0])
    promise(cluster, store(cluster[0], leaves(12)).cid)
    cluster.settle()
    cluster[2].engine.local.store.fault = lambda: "the file system is read-only"
    cluster[2].engine.catalog.catalog.merge = refuse
    until(lambda: any(it.fault for it in cluster[0].engine.cluster.members()), "the fault is known")
    store(cluster[0], b"a pin that it lacks", "small")
    before = set(cluster[0].system.blocks)
    cluster.add_machine()
    gevent.sleep(5)
    pass_time(21 * MINUTE_S)
    until(lambda: before - cluster[0].system.blocks.keys(), "a surplus replica is gone", seconds=20)


def test_copies_move_to_a_new_disk_after_the_clock_was_stepped_ahead(folder):
    cluster = start(folder, [2])
    cluster[0].host.skew_s = 30 * DAY_S
    for _ in range(2):  # a single node distrusts such a step for a day
        pass_time(DAY_S)
    promise(cluster, store(cluster[0], leaves(12)).cid, 1, 0)
    new = cluster.add_drive(cluster[0])
    cluster[0].reload()
    until(lambda: new.blocks, "blocks have moved")


def test_a_running_store_keeps_its_replicas_on_a_node_that_has_started_with_a_fast_clock(folder):
    cluster, content = start(folder, [0, 0, 0]), leaves(8)
    store(cluster[0], content, "old", replicas=1)
    cluster[1].stop()
    cluster[1].host.skew_s = HOUR_S
    cluster[1].start()
    gevent.sleep(15)
    with Gate(cluster[0].engine.catalog, "superseding") as pinning:
        in_background(lambda: store(cluster[0], content, "new"))
        pinning.wait()
        before = set(cluster[1].system.blocks)
        cluster[1].ask("audit", wait=True)
        assert set(cluster[1].system.blocks) == before


def test_the_drain_of_a_disk_leaves_no_second_copy_of_a_removed_pin(folder):
    cluster = start(folder, [4])
    store(cluster[0], leaves(16), parity="2+1")
    cluster[0].ask("remove", "file")
    cluster[0].ask("gc")
    cluster.add_drive(cluster[0])
    cluster[0].reload()
    gevent.sleep(5)
    before = sum(len(it.blocks) for it in cluster.drives)
    until(lambda: cluster[0].ask("drain_disk", str(next(iter(cluster[0].bays)))).mode == "drained", "it is drained")
    assert sum(len(it.blocks) for it in cluster.drives) == before


def test_a_replica_stays_while_fewer_than_write_quorum_members_have_its_pin(folder):
    """A pin with two replicas is acknowledged by two members, whatever `write_quorum` is."""
    a, b, c, d = cluster = start(folder, [0] * 4, cluster__replicas="3", cluster__write_quorum="3")
    store(a, content := leaf_on(c, d), "old", replicas=1)
    cluster.settle()
    with contextlib.ExitStack() as stack:
        before(a.engine.catalog, "publish", lambda: stack.enter_context(cluster.partition([a, b])))
        with pytest.raises(errors.TooFewNodes):  # but the pin stays
            store(a, content, "new", replicas=2)
        gevent.sleep(20)
        pass_time(HOUR_S + MINUTE_S)
        d.ask("audit", wait=True)
        gevent.sleep(15)
        assert block_of(content) in d.system.blocks


@pytest.mark.parametrize("indexed_from", [1, live_set.MIN_INDEXED_BLOCKS])
def test_surplus_copies_go_while_gc_is_run_again_and_again(folder, indexed_from):
    live_set.MIN_INDEXED_BLOCKS = indexed_from
    (a,) = cluster = start(folder, [3])
    content = leaves(4)
    store(a, content)
    blocks = {block_of(content[it : it + LEAF_BYTES]) for it in range(0, len(content), LEAF_BYTES)}
    a.ask("convert", parity="2+1", wait=True)
    end = time.monotonic() + 40
    while sum(len(blocks.intersection(it.blocks)) for it in cluster.drives) > len(blocks):
        assert time.monotonic() < end
        a.call(a.engine.audit.horizon.request)
        a.ask("gc")
