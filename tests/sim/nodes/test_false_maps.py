"""Imported blocks that look like the stripe map of a cut leaf. Members cannot tell them from a store's map."""

import io
import os

import gevent
import pytest

from devtools.sim.cluster import Cluster, pass_time
from p2pfs import errors
from p2pfs.content.stripes import codec
from p2pfs.content.stripes.find_blocks import find_blocks
from p2pfs.content.stripes.local_stripes import KEEP_S, MAX_STRIPES_PER_LEAF
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import pieces, stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.gateway.common.node_client import NodeClient
from tests.sim.nodes.clusters import block_of, collect, leaves, read, start, stop, store, stored, stripes_of, verdict
from tests.sim.nodes.uploads import write_without_row

CODE = Redundancy(2, 1)


def junk(content):
    return [os.urandom(999) for _ in range(3)]


def of_another_leaf(content):
    return genuine(leaves(1))


def wrong_parity(content):
    own = pieces.cut(block_of(content), memoryview(content), CODE)
    return [*own, os.urandom(len(own[0]))]


def genuine(content):
    return [*map(bytes, codec.cut(block_of(content), memoryview(content), CODE, codec.ParityAccumulator(CODE)))]


def import_map(machine, content, blocks):
    """Import blocks, and a map which says that they are the stripe of a leaf."""
    stripe = Stripe(CODE, tuple(map(block_of, blocks)), tuple(map(len, blocks[:2])), block_of(content))
    frames = [stripe_map.encode(stripe_map.MapBlock([stripe])), *((CID(RAW, block_of(it)), it) for it in blocks)]
    machine.ask("import_car", io.BytesIO(car.header([]) + b"".join(car.frame(*it) + it[1] for it in frames)))


def assert_has_own_stripe(cluster, cid, content):
    cluster.settle()
    collect(*cluster)
    cluster.settle()
    (stripe,) = (it for it in stripes_of(cluster, cid) if it.map_block in stored(cluster))
    assert [*stripe.leaves, *stripe.parity] == [*map(block_of, genuine(content))]
    assert all(read(it, cid) == content for it in cluster)


@pytest.mark.parametrize("blocks", [junk, of_another_leaf, wrong_parity, genuine])
def test_a_store_takes_over_no_false_stripe(folder, blocks):
    a, b, _ = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    import_map(a, content := leaves(1), blocks(content))
    assert b.engine.stripes.reader.stripes_of(block_of(content))
    assert_has_own_stripe(cluster, store(b, content).cid, content)


@pytest.mark.parametrize("blocks", [of_another_leaf, wrong_parity])
def test_a_conversion_takes_over_no_false_stripe(folder, blocks):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    cid = store(a, content := leaves(1)).cid
    for machine in (a, b):
        import_map(machine, content, blocks(content))
    assert all(it.engine.stripes.reader.stripes_of(block_of(content)) and read(it, cid) == content for it in cluster)
    a.cli("convert", "file", "--parity=2+1", "--wait")
    assert_has_own_stripe(cluster, cid, content)


@pytest.mark.parametrize("has_packs", [False, True])
def test_an_import_raises_no_format_and_keeps_no_older_member_out(folder, has_packs):
    def formats():
        return [it.read_text() for drive in cluster.drives for it in drive.path.rglob("format")]

    Cluster.has_packs = has_packs
    a, _, _ = cluster = start(folder, [0, 0, 0])
    membership, before = a.engine.cluster.membership, formats()
    membership.me = membership.me._replace(cuts=0)
    gevent.sleep(10)
    import_map(a, b"leaf", junk(b"leaf"))
    gevent.sleep(60)
    assert formats() == before and {verdict(it) for it in cluster} == {"healthy"}


def test_a_read_tries_only_a_few_of_them(folder):
    a, b, _ = start(folder, [0, 0, 0])
    for _ in range(2 * MAX_STRIPES_PER_LEAF):
        import_map(a, b"leaf", junk(b"leaf"))
    assert len(b.engine.stripes.reader.stripes_of(block_of(b"leaf"))) == MAX_STRIPES_PER_LEAF


def test_they_hide_no_leaf_while_the_index_is_built(folder):
    a, _, c = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    content = leaves(1)
    assert a.s3("PUT", "/bkt/k", content).status == 200
    cluster.settle()
    for _ in range(MAX_STRIPES_PER_LEAF):
        import_map(c, content, junk(content))
    stop(c)
    for path in [it for drive in cluster.drives if drive.machine == c.name for it in drive.path.rglob("stripes.sql*")]:
        path.unlink()
    MapLoader.sync = lambda *_: gevent.sleep(3600)
    c.start()
    gevent.sleep(10)
    assert read(c, "s3://bkt/k") == content


def test_they_hide_no_leaf_that_has_no_record_yet(folder):
    a, b, c = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    content = leaves(1)
    with a.client(), NodeClient(str(a.control)) as client:
        cid = write_without_row(client, content)
    for _ in range(MAX_STRIPES_PER_LEAF):
        import_map(c, content, junk(content))
    assert read(b, cid) == content


def test_members_do_not_keep_them_alive_for_each_other(folder):
    a, b, c = start(folder, [0, 0, 0])
    import_map(a, b"leaf", junk(b"leaf"))
    for _ in range(4):
        pass_time(KEEP_S / 2)
        for machine in (b, c):
            with pytest.raises(errors.NotFound):
                read(machine, CID(RAW, block_of(b"leaf")))
    assert not b.engine.stripes.reader.stripes_of(block_of(b"leaf"))


@pytest.mark.parametrize("blocks", [junk, of_another_leaf, genuine])
def test_only_a_true_one_makes_a_leaf_count_as_present(folder, blocks):
    """A mirror does not fetch such a leaf, and an import or a check does not miss it."""
    a, b, _ = start(folder, [0, 0, 0])
    import_map(a, content := leaves(1), blocks(content))
    cid = CID(RAW, block_of(content))
    _, missing = b.call(lambda: find_blocks(b.engine.stripes, [cid]))
    assert missing == ([] if blocks is genuine else [cid])
