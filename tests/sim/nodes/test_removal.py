"""The races that the invariants of docs/internals/REMOVAL.md prevent."""

import contextlib

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, Cluster, pass_time, until
from devtools.sim.drives import DRIVES
from devtools.sim.gate import Gate, before
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.disks.index.live_block import Proposal
from p2pfs.formats.ipld.multihash import matches
from p2pfs.formats.placement import Candidate, Placement
from p2pfs.repair.mark import live_set
from p2pfs.repair.mark.walk import MarkCache
from p2pfs.repair.removal_rule import Hold
from tests.sim.nodes.blocks import flip_bit
from tests.sim.nodes.buckets import by_role, put, with_bucket, without_rows
from tests.sim.nodes.catalogs import hide_oldest_of_three_pins
from tests.sim.nodes.clusters import LEAF_BYTES, block_of, leaf_on, leaves, promise, start, store, survival


def copies(cluster):
    return sum(len(it.blocks) for it in cluster.drives)


def test_the_second_replica_of_a_running_store_stays_although_an_older_pin_wants_one(folder):
    cluster, content = start(folder, [0, 0, 0]), leaves(4)
    store(cluster[0], content, "old", replicas=1)
    cluster.settle()
    with Gate(cluster[0].engine.catalog, "superseding") as pinning:
        storing = in_background(lambda: store(cluster[0], content, "new"))
        pinning.wait()
        count = copies(cluster)
        for machine in cluster:
            machine.ask("audit", wait=True)
        assert copies(cluster) == count
    assert survival(cluster, storing().cid) == Losses(1, 1)


def test_audit_reports_the_surplus_replicas_that_it_has_removed(folder):
    cluster = start(folder, [0, 0])
    promise(cluster, store(cluster[0], leaves(12)).cid)
    cluster.settle()
    cluster[0].engine.audit.horizon.request = lambda: None  # so that they wait for the command
    cluster.add_machine()
    gevent.sleep(10)
    count = len(cluster[0].system.blocks)
    assert cluster[0].ask("audit", wait=True).given_up_blocks == count - len(cluster[0].system.blocks) > 0


@pytest.mark.parametrize("policy", [{"replicas": 1}, {"parity": "2+1"}])
@pytest.mark.parametrize("disks", [0, 2])
def test_no_copy_goes_for_one_that_another_member_has_garbled(folder, policy, disks):
    def garble(drive, block, is_added):
        if is_added and block in leaving:
            leaving.remove(block)
            flip_bit(drive, block)

    a, *_ = cluster = start(folder, [0, disks, disks, disks], cluster__replicas="1", cluster__write_quorum="1")
    store(a, leaves(24), **policy)
    cluster.settle()
    contents = {it: a.system.read(it) for it in a.system.blocks}
    drives = [it for it in cluster.drives if it is not a.system]
    leaving = set(contents).difference(*(it.blocks for it in drives))
    assert leaving
    DRIVES.observers.append(garble)
    until(lambda: a.ask("drain", wait=False).is_drained, "it is drained", 600)
    assert not leaving
    assert all(it.read(block) == contents[block] for it in drives for block in contents.keys() & it.blocks)


@pytest.mark.parametrize("machines", [[0, 0, 0], [3]], ids=["nodes", "disks"])
@pytest.mark.parametrize(("old", "new"), [({"replicas": 2}, {"parity": "2+1"}), ({"parity": "2+1"}, {"replicas": 2})])
def test_a_conversion_does_not_count_on_garbled_blocks(folder, machines, old, new):
    def garble(drive, block, is_added):
        is_wanted = ("parity" in new) != (block in before)  # a parity block, or another replica
        if is_added and is_wanted and drive.blocks[block] >= LEAF_BYTES and block not in garbled:
            garbled.add(block)
            flip_bit(drive, block)

    a, *_ = cluster = start(folder, machines)
    store(a, leaves(4), **old)
    cluster.settle()
    before, garbled = {block for it in cluster.drives for block in it.blocks}, set()
    DRIVES.observers.append(garble)
    a.ask("convert", "file", **new)
    pass_time(HOUR_S)
    until(lambda: not a.ask("status").conversions.pending, "an attempt for each garbled stripe is over")
    assert garbled
    assert all(matches(block, it.read(block)) for it in cluster.drives for block in it.blocks)


def test_a_drain_keeps_its_replicas_while_the_only_other_place_is_a_dead_member(folder):
    cluster = start(folder, [0, 0, 0])
    promise(cluster, store(cluster[0], leaves(8)).cid)
    cluster.settle()
    cluster[2].pause()
    cluster[0].ask("drain", wait=False)
    gevent.sleep(15)
    pass_time(11 * MINUTE_S)
    gevent.sleep(15)
    progress = cluster[0].ask("drain", wait=False)
    assert not progress.is_drained and "c to hold" in progress.waits_for
    cluster[2].resume()
    until(lambda: cluster[0].ask("drain", wait=False).is_drained, "it is drained")


@pytest.mark.parametrize(("setting", "policy", "disks"), [("2", {}, 1), ("3", {}, 2), ("2", {"parity": "2+2"}, 2)])
def test_second_copies_stay_until_a_new_member_has_its_own(folder, setting, policy, disks):
    cluster = start(folder, [4], cluster__replicas=setting)
    cids = [store(cluster[0], leaves(1)[:999], str(number), **policy).cid for number in range(8)]
    cluster.settle()
    for cid in cids:
        promise(cluster, cid, disks, 0)
    newcomer = cluster.add_machine(2)
    with Gate(newcomer.engine.audit.resync, "_fetch_all"):
        gevent.sleep(30)
    cluster.settle()
    until(lambda: copies(cluster) == len(cids) * (disks + 1), "the surplus copies are gone")


def test_a_disk_is_drained_although_a_new_member_takes_nothing(folder):
    cluster = start(folder, [3])
    promise(cluster, store(cluster[0], leaves(6)).cid, 1, 0)
    with Gate(cluster.add_machine().engine.audit.resync, "_fetch_all"):
        gevent.sleep(5)
        until(lambda: cluster[0].ask("drain_disk", str(next(iter(cluster[0].bays)))).mode == "drained", "it is drained")


def test_blocks_that_wait_for_the_horizon_count_as_not_rebalanced(folder):
    cluster = start(folder, [2])
    promise(cluster, store(cluster[0], leaves(12)).cid, 1, 0)
    cluster.settle()
    manager = cluster[0].engine.disk_manager
    with Gate(cluster[0].engine.audit.horizon, "advance") as advancing:
        new = cluster.add_drive(cluster[0])
        cluster[0].reload()
        advancing.wait()
        gevent.sleep(20)
        assert manager.pending_shards and not new.blocks
    until(lambda: not manager.pending_shards, "the blocks have moved", seconds=5)
    assert new.blocks and copies(cluster) == 2 * 13


def ready_to_hand_over(folder):
    """Return two nodes with one leaf, each of which takes the other for its only owner, and a call that removes it."""
    cluster, content = start(folder, [0, 0], cluster__replicas="1"), leaves(1)
    cid = store(cluster[0], content).cid
    promise(cluster, cid, 0, 0)
    cluster.settle()
    for machine, other in zip(cluster, cluster.machines[::-1], strict=True):
        engine = machine.engine
        machine.call(lambda it=engine: it.local.put(cid.multihash, memoryview(content)))
        machine.call(engine.audit.horizon.advance)
        engine.cluster._placement = Placement([Candidate(other.engine.cluster.id, 1, "")])

    def remove(machine):
        holds = machine.call(lambda: machine.engine.audit.remover.remove([Proposal(cid.multihash)])).holds
        return next(iter(holds.values()), None)

    return cluster, remove


@pytest.mark.parametrize("step", ["_find", "_confirm", "_discard"])
def test_of_two_nodes_that_count_on_each_other_one_keeps_its_copy(folder, step):
    cluster, remove = ready_to_hand_over(folder)
    with Gate(cluster[0].engine.audit.remover, step) as first:
        removing = in_background(lambda: remove(cluster[0]))
        first.wait()
        holds = [remove(cluster[1])]
    holds.append(removing())
    assert holds.count(None) == copies(cluster) == 1


def test_nothing_is_removed_by_a_view_of_an_older_generation(folder):
    cluster, remove = ready_to_hand_over(folder)
    with Gate(cluster[0].engine.audit.remover, "_discard") as discarding:
        removing = in_background(lambda: remove(cluster[0]))
        discarding.wait()
        cluster[0].engine.cluster._placement = Placement([Candidate(cluster[0].engine.cluster.id, 1, "")])
    assert removing() is Hold.CHANGED and copies(cluster) == 2


def test_content_without_a_stripe_keeps_its_replicas_although_its_leaf_is_in_another(folder):
    """After a long pause, one walk finds that stripe removed, and collects it."""
    Cluster.has_packs = False  # otherwise the lone leaf is cut
    cluster, content = start(folder, [3], cluster__parity="2+1"), leaves(2)
    store(cluster[0], content, "both")
    cid = store(cluster[0], content[:LEAF_BYTES], "first").cid
    promise(cluster, cid, 1, 0)
    cluster.settle()
    cluster[0].ask("remove", "both")
    pass_time(2 * DAY_S)
    until(lambda: copies(cluster) == 2, "the stripe is collected")


def test_a_walk_without_the_rows_does_not_take_the_replicas_of_objects_for_surplus(folder):
    cluster, content = with_bucket(folder, [0, 0, 0]), leaves(12)
    cid, follower = store(cluster[0], content, replicas=1).cid, by_role(cluster)[-1]
    put(cluster[0], "key", content)
    promise(cluster, cid)
    gevent.sleep(10)
    assert follower.call(follower.engine.audit.horizon.advance)
    with without_rows(follower):
        gevent.sleep(10)
        assert follower.engine.audit.surplus.blocks
    cluster.settle()


def test_a_replica_stays_while_its_pin_is_on_the_other_side_of_a_partition(folder):
    a, b, c, d = cluster = start(folder, [0, 0, 0, 0])
    store(a, content := leaf_on(c, d), "old", replicas=1)
    cluster.settle()
    with contextlib.ExitStack() as stack:
        before(a.engine.catalog, "publish", lambda: stack.enter_context(cluster.partition([a, b])))
        with pytest.raises(errors.TooFewNodes):  # but the pin stays
            store(a, content, "new")
        gevent.sleep(20)
        pass_time(HOUR_S + MINUTE_S)
        d.ask("audit", wait=True)
        gevent.sleep(15)
        assert d.engine.audit.surplus.blocks == 1


def test_a_walk_of_a_damaged_catalog_removes_no_replica(folder):
    a, b = cluster = start(folder, [0, 0])
    promise(cluster, store(a, content := leaf_on(a, b), "two").cid)
    store(a, content, "one", replicas=1)
    store(a, leaves(1), "other")
    cluster.settle()
    hide_oldest_of_three_pins(b)
    b.ask("gc")
    gevent.sleep(15)
    assert b.engine.catalog.catalog.quarantined
    cluster.settle()


def advance(machine):
    gevent.sleep(10)
    assert machine.call(machine.engine.audit.horizon.advance)


def test_a_snapshot_keeps_its_replicas_if_the_object_is_deleted_during_a_walk(folder):
    a, b = cluster = with_bucket(folder, [0, 0])
    cid = store(a, content := leaf_on(a, b), "one", replicas=1).cid
    put(a, "key", content)
    advance(b)

    def snapshot_and_delete():
        a.ask("snapshot", "bkt")
        promise(cluster, cid)
        assert a.s3("DELETE", "/bkt/key").status == 204
        gevent.sleep(1)

    before(MarkCache, "walk", snapshot_and_delete)
    b.ask("gc")
    advance(b)
    b.ask("audit", wait=True)
    assert cluster.promises.all and survival(cluster, cid).nodes == 1


def test_a_renamed_pin_keeps_its_replica_on_a_member_that_gets_only_the_tombstone(folder):
    a, _, c = cluster = start(folder, [0, 0, 0])
    store(a, content := leaf_on(a, c), "one", replicas=1)
    promise(cluster, store(a, content, "two").cid)
    advance(c)
    c.engine.catalog.catalog.max_records = 2
    a.ask("rename", "two", "new")
    gevent.sleep(40)
    assert c.engine.audit.surplus.blocks == 1


def test_a_surplus_block_of_a_stripe_goes_again_if_it_comes_back(folder):
    cluster, content = start(folder, [0, 0, 0], cluster__parity="2+1"), leaves(2)
    store(cluster[0], content)
    block = block_of(leaf := content[:LEAF_BYTES])
    other = next(it for it in cluster if block not in it.system.blocks)
    for _ in range(2):
        cluster.settle()
        other.call(lambda: other.engine.local.put(block, memoryview(leaf)))
        pass_time(HOUR_S + MINUTE_S)
        until(lambda: block not in other.system.blocks, "it is removed", 20 * MINUTE_S)


def test_the_metadata_is_verified_once_for_garbage_and_surplus(folder):
    (a,) = start(folder, [0])
    live_set, checks = a.engine.audit.live_set, []
    live_set._gc_roots.check_complete = lambda: checks.append("ledger")
    for walks in (1, 2):
        a.ask("gc")
        assert a.call(live_set.checks.walked_all_rows)
        a.call(live_set.checks.verify)
        assert len(checks) == walks


def test_the_horizon_gives_up_on_an_audit_that_is_stuck(folder):
    (a,) = start(folder, [0])
    audit = a.engine.audit
    with Gate(audit.passes, "run"):
        store(a, b"new")
        assert not a.call(lambda: audit.horizon.advance(5))
    assert a.call(lambda: audit.horizon.advance(60))


def test_a_walk_that_gives_up_the_index_voids_the_horizon_at_once(folder):
    live_set.MIN_INDEXED_BLOCKS = 1
    a, _, c = cluster = start(folder, [0, 0, 0])
    store(a, content := leaf_on(a, c), "one", replicas=1)
    promise(cluster, store(a, content, "two").cid)
    c.ask("gc")
    advance(c)
    audit, live_set.MIN_INDEXED_BLOCKS = c.engine.audit, 1000  # as if the set had shrunk below it
    c.engine.catalog.catalog.max_records = 2
    with Gate(audit.live_set._index, "remove") as removing:
        with Gate(audit.live_set.walks, "mark_live") as marking:
            c.ask("audit", wait=False)
            marking.wait()
            a.ask("rename", "two", "new")
            gevent.sleep(3)
        removing.wait()
        c.call(lambda: audit.remover.remove([Proposal(block_of(content))]))
