"""A snapshot's leaf is only in the stripe of other content, which is removed just before a long downtime."""


import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import DAY_S, HOUR_S, Cluster, pass_time, until
from p2pfs.formats.stripes import stripe_map
from p2pfs.repair.resync import Resync
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    block_of,
    boot,
    leaves,
    read,
    stop,
    store,
    survival,
)
from tests.sim.nodes.removed_stripes import collect, copies, slow_repair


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
