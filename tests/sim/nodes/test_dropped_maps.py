"""A leaf is only in a stripe whose map has lost its record, which no tombstone tells the members."""

import contextlib
import json
import math
import os
import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.loop import in_background
from p2pfs import metrics
from p2pfs.content.reading import small_reads
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.disks import age_clock
from p2pfs.formats.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.ledger.rows import RowKey
from p2pfs.pins.batch_verbs import LINKOBJECTS, SmallLink, SmallLinks
from p2pfs.repair import dropped_maps, garbage_collection
from p2pfs.repair.audit import passes
from tests.sim.nodes.buckets import change
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    block_of,
    boot,
    kill,
    leaves,
    promise,
    read,
    restart,
    stop,
    store,
    stored,
    total,
)
from tests.sim.nodes.large_store import large_store
from tests.sim.nodes.removed_stripes import collect, copies, slow_repair


def notes(machine):
    return machine.call(lambda: machine.engine.gc_roots.dropped_maps("", 9))


def with_two_tails(folder, nodes=3):
    """Return a large store, the contents of two files, and a function that stores both and codes the tail of one.

    A store codes one small leaf, and which one depends on the order in which they are hashed.
    """
    def store_coding(content, machine):
        tail = content[LEAF_BYTES:]
        CodedIngest.is_striped = lambda self, cid, size: size > len(tail) or cid.multihash == block_of(tail)
        return machine.ask("store", folder / "files", rehash=True)

    cluster, _ = large_store(folder, [0] * nodes, cluster__parity="2+1")
    passes.REPLACED_SHARE = math.inf  # in a large store, one leaf is not worth a walk
    (folder / "files").mkdir()
    head = leaves(1)
    contents = [head + os.urandom(50_000) for _ in range(2)]
    for number, content in enumerate(contents):
        (folder / f"files/{number}").write_bytes(content)
    return cluster, contents, store_coding


def with_replaced_map(folder, is_removed=False):
    """Return the cluster, and the file whose tail exists only in a map that its pin no longer names."""
    cluster, (content, other), store_coding = with_two_tails(folder)
    first = store_coding(content, cluster[0])
    cluster.settle()
    if is_removed:
        cluster[1].ask("remove", "files")
    assert store_coding(other, cluster[1]).coding != first.coding
    promise(cluster, first.cid)
    until(lambda: not copies(cluster, content[LEAF_BYTES:]), "its replicas have gone as surplus", HOUR_S)
    return cluster, content


def with_shared_tail(folder, name):
    """Return the cluster, and the file whose tail exists only in the stripe of that pin or object."""
    cluster, (content, other), store_coding = with_two_tails(folder)
    store(cluster[0], content, name)
    promise(cluster, store_coding(other, cluster[1]).cid)
    until(lambda: not copies(cluster, content[LEAF_BYTES:]), "its replicas have gone as surplus", HOUR_S)
    return cluster, content


def with_deleted_object(folder):
    """Like `with_replaced_map`, for the map of an object that had the same content."""
    cluster, content = with_shared_tail(folder, "s3://bkt/object")
    cluster[0].ask("remove", "s3://bkt/object")
    filler = json.dumps({"x": "x" * 10_000})
    for number in range(50):  # more than the Raft log keeps, so that a new member never sees the object
        change(cluster[0], *((RowKey("filler", "", f"{number}.{it}"), filler) for it in range(20)))
    return cluster, content


@pytest.mark.parametrize("is_removed", [False, True], ids=["pin", "tombstone"])
def test_a_map_that_a_store_has_replaced_stays_until_its_leaves_have_replicas(folder, is_removed):
    cluster, content = with_replaced_map(folder, is_removed)
    for _ in range(3):
        pass_time(DAY_S)
        gevent.sleep(60)
    assert read(cluster[2], "files/0") == content and copies(cluster, content[LEAF_BYTES:]) == 2


def test_a_replaced_map_outlasts_a_downtime_and_is_then_collected_and_forgotten(folder):
    cluster, content = with_replaced_map(folder)
    (old_map,) = notes(cluster[0])
    stop(*cluster)
    pass_time(400 * DAY_S)
    with slow_repair():
        boot(*cluster)
        until(lambda: all(it.engine.clock.confirmed_ms() for it in cluster), "the time is confirmed", 4 * DAY_S)
        collect(cluster)
        collect(cluster)
        assert all(notes(it) == [old_map] for it in cluster) and read(cluster[2], "files/0") == content
    gevent.sleep(60)
    collect(cluster)
    assert old_map.multihash not in stored(cluster) and not any(map(notes, cluster))


def join(cluster, **options):
    new = cluster.add_machine(0, **options)
    until(lambda: all(it.ask("status").members["alive"] == len(cluster.running) for it in cluster), "it has joined")
    return new


def give(machine, data):
    machine.call(lambda: machine.engine.local.put(block_of(data), memoryview(data), is_verified=True))


def give_piece(cluster, machine, content):
    """Do as a member that still takes the stripe of the tail for live. Returns the block."""
    (stripe,) = cluster.promises.census._stripes[block_of(content[LEAF_BYTES:])]
    (data,) = (it.read(stripe.leaves[0]) for it in cluster.drives if stripe.leaves[0] in it.blocks)
    give(machine, data)
    return stripe.leaves[0]


def empty_trash(machine):
    until(lambda: not machine.ask("gc", empty_trash=True).held_up, "it has collected")


@pytest.mark.parametrize("record", ["pin", "object"])
def test_a_member_that_has_never_seen_a_map_keeps_its_blocks_while_a_leaf_needs_them(folder, record):
    cluster, content = with_replaced_map(folder) if record == "pin" else with_deleted_object(folder)
    dropped_maps.PAGE = 1
    with slow_repair():
        piece = give_piece(cluster, new := join(cluster), content)
        give(new, b"garbage")
        pass_time(HOUR_S)
        empty_trash(new)
        assert piece in new.system.blocks and block_of(b"garbage") not in new.system.blocks
    assert read(cluster[2], "files/0") == content


def test_so_does_one_that_has_only_a_tombstone_beyond_gc_grace(folder):
    cluster, content = with_shared_tail(folder, "pin")
    with slow_repair():
        cluster[0].ask("remove", "pin")
        pass_time(25 * HOUR_S)
        piece = give_piece(cluster, new := join(cluster), content)
        pass_time(HOUR_S)
        empty_trash(new)
        assert piece in new.system.blocks


def test_and_one_that_has_collected_on_its_own_before_it_joined(folder):
    cluster, content = with_shared_tail(folder, "pin")
    with slow_repair():
        cluster[0].ask("remove", "pin")
        pass_time(25 * HOUR_S)
        set_seeds, cluster._set_seeds = cluster._set_seeds, lambda: None
        give(new := cluster.add_machine(0), b"a trial")
        gevent.sleep(60)
        pass_time(HOUR_S)
        empty_trash(new)
        set_seeds()
        restart(cluster[2])  # with the new node as a seed
        until(lambda: all(it.ask("status").members["alive"] == 4 for it in cluster), "it has joined")
        gevent.sleep(60)
        piece = give_piece(cluster, new, content)
        pass_time(HOUR_S)
        empty_trash(new)
        assert piece in new.system.blocks


def test_a_member_that_reads_a_collected_map_at_another_does_not_store_it_again(folder):
    _, (a, b, _), _ = with_garbage(folder)
    (pin,) = (it for it in a.call(lambda: next(a.engine.gc_roots.pinned(9))) if it.name == "pin")
    a.ask("remove", "pin")
    gevent.sleep(90)
    pass_time(HOUR_S)
    empty_trash(a)
    give(a, b"more garbage")
    restart(a)  # which empties its cache of branches
    gevent.sleep(90)
    pass_time(HOUR_S)
    empty_trash(a)
    assert [pin.coding.map.multihash in it.system.blocks for it in (a, b)] == [False, True]


def test_the_members_are_asked_although_a_running_write_spares_the_whole_first_round(folder):
    cluster, content = with_replaced_map(folder)
    with slow_repair():
        piece = give_piece(cluster, new := join(cluster), content)
        pass_time(HOUR_S)
        since_ns = new.call(age_clock.now_ns)
        pass_time(HOUR_S)
        give(new, next(it for it in iter(lambda: os.urandom(9), None) if shard_of(block_of(it)) < shard_of(piece)))
        pass_time(HOUR_S)
        garbage_collection.MAX_BLOCKS_PER_PASS, new.engine.audit.horizon.oldest_write_ns = 1, lambda: since_ns
        empty_trash(new)
        assert piece in new.system.blocks


def test_a_note_that_arrives_after_the_walk_outlasts_that_sweep(folder):
    def reconnect_after(*args):
        update_index(*args)
        partition.close()
        until(lambda: not late.engine.cluster.dead_members(), "it is back")

    cluster, (content, other), store_coding = with_two_tails(folder, nodes=4)
    store_coding(content, cluster[0])
    cluster.settle()
    live_set = (late := cluster[1]).engine.audit.live_set
    with contextlib.ExitStack() as partition:
        partition.enter_context(cluster.partition([late]))
        gevent.sleep(60)
        store_coding(other, cluster[0])
        gevent.sleep(60)
        update_index, live_set.update_index = live_set.update_index, reconnect_after
        assert not late.ask("gc", empty_trash=True).held_up
    assert notes(late) == notes(cluster[0]) != []


def note_collected_maps(machine, count):
    """The stale records of a member that returns leave such notes."""
    def insert():
        with catalog.catalog._transaction():
            catalog.catalog._db.executemany("INSERT INTO dropped_maps VALUES (?, 1)", rows)

    catalog, rows = machine.engine.catalog, [(str(CID(DAG_JSON, block_of(os.urandom(9)))),) for _ in range(count)]
    machine.call(lambda: catalog.run(insert))


def with_garbage(folder):
    """Return three servers that have garbage, and a part-time member."""
    cluster, _, _ = with_two_tails(folder)
    servers, laptop = list(cluster), join(cluster, node__always_on="no")
    store(cluster[0], leaves(2), "pin")
    cluster.settle()
    for machine in servers:
        give(machine, b"garbage")
    pass_time(HOUR_S)
    gevent.sleep(90)
    return cluster, servers, laptop


def test_notes_of_collected_maps_hold_up_nobody_while_a_member_is_away(folder):
    cluster, servers, laptop = with_garbage(folder)
    kill(cluster, laptop)
    for machine in servers[:2]:
        note_collected_maps(machine, 1)
    for machine in reversed(servers):
        empty_trash(machine)
    assert block_of(b"garbage") not in stored(cluster) and not any(map(notes, servers))


def test_notes_of_collected_maps_are_looked_up_in_batches(folder):
    _, (a, b, _), _ = with_garbage(folder)
    note_collected_maps(a, 1000)
    before = total(metrics.REQUESTS)
    empty_trash(b)
    assert total(metrics.REQUESTS) - before < 200


def test_links_that_rebuild_their_leaf_do_not_wait_for_each_others_buffers(folder):
    def link(key):
        with cluster[0].client() as client:
            return client._call(LINKOBJECTS, SmallLinks("bkt", [SmallLink(key, leaf)])).keys

    cluster, content = with_replaced_map(folder)
    leaf, begin = CID(RAW, block_of(content[LEAF_BYTES:])), time.monotonic()
    waits = [in_background(lambda it=it: link(str(it))) for it in range(2 * cluster[0].engine.own_buffers.limit)]
    assert not any(wait() for wait in waits) and time.monotonic() - begin < small_reads.READ_TIMEOUT_S
