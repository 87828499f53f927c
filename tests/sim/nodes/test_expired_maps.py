"""A snapshot's leaf is only in the stripe of other content, which is removed just before a long downtime."""

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from p2pfs.core.stripes import stripe_map
from p2pfs.node.disks.disk_manager import DiskManager
from p2pfs.node.repair.resync import Resync
from p2pfs.node.repair.stripe_tidy import StripeTidy
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.clusters import LEAF_BYTES, block_of, boot, leaves, stop, store


def copies(cluster, leaf):
    return sum(block_of(leaf) in it.blocks for it in cluster.drives)


def collect(cluster):
    until(lambda: all(it.services.clock.confirmed_ms() for it in cluster), "the time is confirmed", DAY_S)
    until(lambda: not any(it.ask("gc").held_up for it in cluster), "all have collected")


def remove_and_stop(folder, disks, name, prefix=b""):
    """Return the cluster, the CID of the shared leaf, and the other leaf of its stripe."""
    cluster, shared, other = with_bucket(folder, disks, cluster__parity="2+1"), leaves(1), leaves(1)
    a = cluster[0]
    put(a, "small", shared)
    put(a, "large", leaves(2))
    cid = a.ask("stat", "s3://bkt/small").cid
    a.ask("snapshot", "bkt")
    store(a, prefix + shared + other, name)
    a.ask("remove", "s3://bkt/small")
    until(lambda: copies(cluster, shared) == 1, "it counts on the stripe", HOUR_S)
    a.ask("remove", name)
    stop(*cluster)
    pass_time(2 * DAY_S)
    return cluster, cid, other


@pytest.mark.parametrize(("disks", "name"), [([3], "pin"), ([3], "s3://bkt/object"), ([0, 0, 0], "pin")])
def test_the_stripe_is_collected_only_after_the_leaf_has_replicas(folder, disks, name):
    cluster, cid, other = remove_and_stop(folder, disks, name)
    cluster.promises.make("small", cid, Losses(1), 0)
    with Gate(Resync, "_fetch"), Gate(StripeTidy, "arrange"), Gate(DiskManager, "_balance"):
        boot(*cluster)
        collect(cluster)
        assert copies(cluster, other)
    gevent.sleep(15)
    collect(cluster)
    assert not copies(cluster, other)
    pass_time(HOUR_S)
    assert not cluster[0].call(lambda: cluster[0].services.raft_node.read(lambda it: it.dropped(0, "", 1)))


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
    with Gate(Resync, "_fetch"), Gate(StripeTidy, "arrange"), Gate(DiskManager, "_balance"):
        boot(*cluster)
        collect(cluster)
        assert copies(cluster, other)
