"""A snapshot's leaf is only in the stripe of other content, which is removed just before a long downtime."""

import contextlib
import json
import math
import os
import time

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import DAY_S, HOUR_S, Cluster, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.loop import in_background
from p2pfs.content.reading import small_reads
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.stripes import stripe_map
from p2pfs.ledger.rows import RowKey
from p2pfs.pins.batch_verbs import LINKOBJECTS, SmallLink, SmallLinks
from p2pfs.repair import dropped_maps
from p2pfs.repair.audit import passes
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.resync import Resync
from p2pfs.repair.stripes.stripe_mover import StripeMover
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import change, put, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    block_of,
    boot,
    leaves,
    promise,
    read,
    stop,
    store,
    stored,
    survival,
)
from tests.sim.nodes.large_store import large_store


def copies(cluster, leaf):
    return sum(block_of(leaf) in it.blocks for it in cluster.drives)


def collect(cluster):
    until(lambda: all(it.engine.clock.confirmed_ms() for it in cluster), "the time is confirmed", DAY_S)
    until(lambda: not any(it.ask("gc").held_up for it in cluster), "all have collected")


@contextlib.contextmanager
def slow_repair():
    with Gate(Resync, "_fetch_all"), Gate(StripeMover, "arrange"), Gate(DiskManager, "_balance"):
        yield


def sharing(folder, disks, name="pin", prefix=b""):
    """Return the cluster, the CID of the shared leaf, and the other leaf of its stripe."""
    Cluster.has_packs = False  # otherwise the lone leaf is cut
    cluster, shared, other = with_bucket(folder, disks, cluster__parity="2+1"), leaves(1), leaves(1)
    a = cluster[0]
    put(a, "small", shared)
    put(a, "large", leaves(2))
    cid = a.ask("stat", "s3://bkt/small").cid
    a.ask("snapshot", "bkt")
    store(a, prefix + shared + other, name)
    a.ask("remove", "s3://bkt/small")
    until(lambda: copies(cluster, shared) == 1, "it counts on the stripe", HOUR_S)
    return cluster, cid, other


def remove_and_stop(folder, disks, name, prefix=b""):
    cluster, cid, other = sharing(folder, disks, name, prefix)
    cluster[0].ask("remove", name)
    stop(*cluster)
    pass_time(2 * DAY_S)
    return cluster, cid, other


@pytest.mark.parametrize(("disks", "name"), [([3], "pin"), ([3], "s3://bkt/object"), ([0, 0, 0], "pin")])
def test_the_stripe_is_collected_only_after_the_leaf_has_replicas(folder, disks, name):
    cluster, cid, other = remove_and_stop(folder, disks, name)
    cluster.promises.make("small", cid, Losses(1), 0)
    with slow_repair():
        boot(*cluster)
        collect(cluster)
        assert copies(cluster, other)
    gevent.sleep(15)
    collect(cluster)
    assert not copies(cluster, other)
    pass_time(HOUR_S)
    assert not cluster[0].call(lambda: cluster[0].engine.raft_node.read(lambda it: it.dropped(0, "", 1)))


def test_emptying_the_trash_waits_for_those_too(folder):
    cluster, cid, other = sharing(folder, [0, 0, 0])
    with slow_repair():
        cluster[0].ask("remove", "pin")
        for machine in [*cluster] * 2:
            machine.ask("gc", empty_trash=True)
        assert survival(cluster, cid).nodes == 1
    cluster.settle()
    for machine in cluster:
        machine.ask("gc", empty_trash=True)
    assert not copies(cluster, other) and survival(cluster, cid).nodes == 1


def test_full_disks_do_not_wait_for_those(folder):
    cluster, _, other = remove_and_stop(folder, [3], "pin")
    for drive in cluster[0].bays.values():
        drive.ballast_bytes = drive.free_bytes
    boot(*cluster)
    collect(cluster)
    assert not copies(cluster, other)


def test_a_lost_block_of_the_map_does_not_hide_the_stripes_in_the_others(folder):
    stripe_map.MAX_STRIPES = 1
    cluster, _, other = remove_and_stop(folder, [3], "pin", first := leaves(2))
    (stripe,) = cluster.promises.census._stripes[block_of(first[:LEAF_BYTES])]
    delete(cluster.drives, lambda block, _: block == stripe.map_block)
    with slow_repair():
        boot(*cluster)
        collect(cluster)
        assert copies(cluster, other)


def test_full_disks_keep_the_stripe_of_a_leaf_without_any_copy(folder):
    cluster, cid, _ = remove_and_stop(folder, [3], "pin")
    delete(cluster.drives, lambda block, _: block == cid.multihash)
    for drive in cluster[0].bays.values():
        drive.ballast_bytes = drive.free_bytes
    boot(*cluster)
    collect(cluster)
    for drive in cluster.drives:
        drive.ballast_bytes = 0
    pass_time(HOUR_S)
    gevent.sleep(30)
    assert read(cluster[0], cid)


def test_a_copy_on_a_full_disk_does_not_stand_for_one_on_a_free_disk(folder):
    cluster, cid, _ = remove_and_stop(folder, [3], "pin")
    for drive in sorted(cluster[0].bays.values(), key=lambda it: cid.multihash in it.blocks)[1:]:
        drive.ballast_bytes = drive.free_bytes
    with slow_repair():
        boot(*cluster)
        collect(cluster)
        assert survival(cluster, cid).disks == 1


def test_a_leaf_is_read_from_an_expired_stripe_while_its_member_is_dead(folder):
    cluster, cid, _ = sharing(folder, [0, 0, 0])
    cluster[0].ask("remove", "pin")
    stop(*cluster)
    pass_time(2 * DAY_S)
    boot(*(rest := [it for it in cluster if cid.multihash not in it.system.blocks]))
    for _ in range(2):
        gevent.sleep(20)
        pass_time(2 * HOUR_S)
    assert read(rest[0], cid)


def test_a_drain_does_not_take_away_the_removed_stripe_of_a_leaf(folder):
    cluster, cid, other = sharing(folder, [0, 0, 0, 0])
    cluster.settle()
    leaving = next(it for it in cluster if block_of(other) in it.system.blocks)
    fetch = Resync._fetch

    def fetch_it_last(self, *args):
        if repr(cid.multihash) in repr(args):
            gevent.sleep(120)
        return fetch(self, *args)

    Resync._fetch = fetch_it_last
    cluster[0].ask("remove", "pin")
    gevent.sleep(15)
    assert survival(cluster, cid).nodes == 1
    until(lambda: leaving.ask("drain", wait=False).is_drained, "it is drained", 300)
    leaving.stop()
    cluster.remove_machine(leaving)
    assert survival(cluster, cid).nodes == 1


def test_the_tombstone_of_a_retained_map_is_not_purged(folder):
    cluster, cid, _ = remove_and_stop(folder, [3], "pin")
    pass_time(400 * DAY_S)
    with slow_repair():
        boot(*cluster)
        until(lambda: cluster[0].engine.clock.confirmed_ms(), "the time is confirmed", 4 * DAY_S)
        collect(cluster)
        collect(cluster)
        assert survival(cluster, cid).disks == 1


def with_two_tails(folder):
    """Return a large store, the contents of two files, and a function that stores both and codes the tail of one.

    A store codes one small leaf, and which one depends on the order in which they are hashed.
    """
    def store_coding(content, machine):
        tail = content[LEAF_BYTES:]
        CodedIngest.is_striped = lambda self, cid, size: size > len(tail) or cid.multihash == block_of(tail)
        return machine.ask("store", folder / "files", rehash=True)

    cluster, _ = large_store(folder, [0, 0, 0], cluster__parity="2+1")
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


def with_deleted_object(folder):
    """Like `with_replaced_map`, for the map of an object that had the same content."""
    cluster, (content, other), store_coding = with_two_tails(folder)
    store(cluster[0], content, "s3://bkt/object")
    promise(cluster, store_coding(other, cluster[1]).cid)
    until(lambda: not copies(cluster, content[LEAF_BYTES:]), "its replicas have gone as surplus", HOUR_S)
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
    def dropped(machine):
        return machine.call(lambda: machine.engine.gc_roots.dropped_maps("", 9))

    cluster, content = with_replaced_map(folder)
    (old_map,) = dropped(cluster[0])
    stop(*cluster)
    pass_time(400 * DAY_S)
    with slow_repair():
        boot(*cluster)
        until(lambda: all(it.engine.clock.confirmed_ms() for it in cluster), "the time is confirmed", 4 * DAY_S)
        collect(cluster)
        collect(cluster)
        assert all(dropped(it) == [old_map] for it in cluster) and read(cluster[2], "files/0") == content
    gevent.sleep(60)
    collect(cluster)
    assert old_map.multihash not in stored(cluster) and not any(map(dropped, cluster))


@pytest.mark.parametrize("record", ["pin", "object"])
def test_a_member_that_has_never_seen_a_map_keeps_its_blocks_while_a_leaf_needs_them(folder, record):
    cluster, content = with_replaced_map(folder) if record == "pin" else with_deleted_object(folder)
    (stripe,) = cluster.promises.census._stripes[block_of(content[LEAF_BYTES:])]
    piece, dropped_maps.PAGE = stripe.leaves[0], 1
    with slow_repair():
        new = cluster.add_machine(0)
        until(lambda: new.ask("status").members["alive"] == 4, "it has joined")
        (data,) = (it.read(piece) for it in cluster.drives if piece in it.blocks)
        for it in (data, garbage := b"garbage"):  # as a member does that still takes the stripe for live
            new.call(lambda it=it: new.engine.local.put(block_of(it), memoryview(it), is_verified=True))
        pass_time(HOUR_S)
        until(lambda: not new.ask("gc", empty_trash=True).held_up, "it has collected")
        assert piece in new.system.blocks and block_of(garbage) not in new.system.blocks
    assert read(cluster[2], "files/0") == content


def test_links_that_rebuild_their_leaf_do_not_wait_for_each_others_buffers(folder):
    def link(key):
        with cluster[0].client() as client:
            return client._call(LINKOBJECTS, SmallLinks("bkt", [SmallLink(key, leaf)])).keys

    cluster, content = with_replaced_map(folder)
    leaf, begin = CID(RAW, block_of(content[LEAF_BYTES:])), time.monotonic()
    waits = [in_background(lambda it=it: link(str(it))) for it in range(2 * cluster[0].engine.own_buffers.limit)]
    assert not any(wait() for wait in waits) and time.monotonic() - begin < small_reads.READ_TIMEOUT_S


def with_lost_leaf(folder):
    """Return a cluster whose shared leaf is beyond repair, and a removed leaf of another stripe."""
    cluster, cid, other = remove_and_stop(folder, [3], "pin", first := leaves(4))
    delete(cluster.drives, lambda block, _: block in (cid.multihash, block_of(other)))
    boot(*cluster)
    collect(cluster)
    return cluster, first[:LEAF_BYTES]


def test_a_leaf_beyond_repair_does_not_keep_removed_content_for_ever(folder):
    cluster, unrelated = with_lost_leaf(folder)
    for _ in range(3):
        pass_time(3 * DAY_S)
        collect(cluster)
    assert not copies(cluster, unrelated)
