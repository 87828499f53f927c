"""A store or restore is acknowledged only when a write quorum has each block, also those that were there before."""

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, until
from devtools.sim.gate import before
from p2pfs import errors
from p2pfs.content.ingest import Ingest
from p2pfs.formats.ipld.cid import CID, RAW
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import blocks_of, kill, layout, leaves, names, start, store


def without_repair(*machines):
    for machine in machines:
        machine.engine.audit.resync._fetch = lambda live: gevent.sleep(HOUR_S)


def with_removed_file(folder, size, replicas=2, **options):
    cluster = start(folder, [0] * size, **options)
    without_repair(*cluster)
    blocks = blocks_of(cluster, store(cluster[0], leaves(6), replicas=replicas).cid)
    cluster[0].ask("remove", "file")
    return cluster, blocks


def least_copies(machines, blocks):
    return min(sum(block in it.system.blocks for it in machines) for block in blocks)


def test_a_restore_adds_nothing_to_a_single_replica(folder):
    cluster, _ = with_removed_file(folder, 2, replicas=1)
    stored = layout(cluster)
    assert cluster[0].ask("restore", "file") and layout(cluster) == stored


def test_a_copy_on_a_member_that_drains_does_not_count(folder):
    (a, b, c), blocks = with_removed_file(folder, 3)
    c.ask("drain")
    until(lambda: len(a.engine.cluster.order(0)) == 2, "the others know")
    assert least_copies([a, b], blocks) == 1
    assert a.ask("restore", "file") and least_copies([a, b], blocks) == 2


def test_a_restore_names_a_block_without_a_quorum_and_one_that_is_missing(folder):
    def refuse(*args):
        raise errors.Unreachable("it takes nothing")

    cluster, (_, leaf, *_) = with_removed_file(folder, 2)
    (a, b), cid = cluster, CID(RAW, leaf)
    b.engine.local.store.put = b.engine.local.store.put_many = refuse
    delete([b.system], lambda block, _: block == leaf)
    with pytest.raises(errors.TooFewNodes, match=f"1 of the 2 nodes needed took {cid}"):
        a.ask("restore", "file")
    delete([a.system], lambda block, _: block == leaf)
    with pytest.raises(errors.NotFound, match=f"not complete.*{cid}"):
        a.ask("restore", "file")
    assert not names(a)


def test_a_long_restore_notices_a_block_that_was_lost_meanwhile(folder):
    cluster, (_, leaf, *_) = with_removed_file(folder, 2, storage__gc_grace="8s")
    before(Ingest, "renew", lambda: gevent.sleep(3) or delete(cluster.drives, lambda block, _: block == leaf))
    with pytest.raises(errors.TooFewNodes, match=f"the first is {CID(RAW, leaf)}"):
        cluster[0].ask("restore", "file")


@pytest.mark.parametrize(("seconds", "copies"), [(0, 1), (3, 2)])
def test_only_a_long_store_looks_for_lost_replicas_and_replaces_them(folder, seconds, copies):
    a, b = cluster = start(folder, [0, 0], storage__gc_grace="8s")
    without_repair(a, b)
    before(Ingest, "renew", lambda: gevent.sleep(seconds + 0.1) or delete([b.system]))
    receipt = store(a, leaves(6))
    assert (least_copies(cluster, blocks_of(cluster, receipt.cid)), receipt.replicas, receipt.blocks) == (copies, 2, 7)


@pytest.mark.parametrize("replicas", [1, 2])
def test_the_quorum_grows_when_a_member_joins_during_a_store(folder, replicas):
    def join():
        without_repair(cluster.add_machine())
        until(a.engine.cluster.live_peers, "they have met")

    (a,) = cluster = start(folder, [0])
    before(Ingest, "renew", join)
    receipt = store(a, leaves(6), replicas=replicas)
    assert least_copies(cluster, blocks_of(cluster, receipt.cid)) == receipt.replicas == replicas


def test_so_does_the_quorum_of_its_pin(folder):
    (a,) = cluster = start(folder, [0])
    before(Ingest, "renew", lambda: cluster.add_machine() and until(a.engine.cluster.live_peers, "they have met"))
    before(a.engine.catalog, "publish", lambda: kill(cluster, cluster[1]))
    with pytest.raises(errors.TooFewNodes, match="0 of the 1 other nodes needed took its pin"):
        store(a, leaves(1))


def test_blocks_stay_if_the_own_catalog_is_full_because_others_may_have_the_pin(folder):
    a, b = cluster = start(folder, [0, 0])
    without_repair(a, b)
    catalog = a.engine.catalog
    before(catalog, "merge", lambda: setattr(catalog.catalog, "max_records", 0))
    with pytest.raises(errors.NoSpace, match="catalog"):
        store(a, leaves(2))
    gevent.sleep(3)
    assert names(b) == {"file"} and len(layout(cluster)) == 6
