"""In a large store, members disagree for up to a day about what was removed."""

import gevent
import pytest

from devtools.harness.dense import SHARD, dense_leaf
from devtools.sim.cluster import HOUR_S, MINUTE_S, Cluster, pass_time, until
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.repair.audit import disk_diff
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    ONE_COPY,
    await_healthy,
    block_of,
    kill,
    layout,
    leaves,
    restart,
    stop,
    store,
    stored,
    verdict,
)
from tests.sim.nodes.large_store import large_store, remove

pytestmark = pytest.mark.trouble


def ranked(cluster, shard):
    order = cluster[0].engine.cluster.order(shard)
    return sorted(cluster, key=lambda it: order.index(it.engine.cluster.id))


def holders(cluster, leaf):
    return [it for it in cluster if (it.name, block_of(leaf)) in layout(cluster)]


def lose(machine, leaf):
    """Delete a block file, and let its node notice, as scrub would."""
    delete(machine.drives, lambda block, _: block == block_of(leaf))
    machine.call(lambda: machine.engine.local.have([block_of(leaf)]))


def wait_hours():
    for _ in range(2):
        gevent.sleep(35)
        pass_time(2 * HOUR_S)
    gevent.sleep(10)


def test_a_removed_stripe_does_not_hide_the_loss_of_a_live_one(folder):
    cluster, _ = large_store(folder, [0, 0, 0], cluster__parity="2+1")
    coordinator, *others = ranked(cluster, SHARD)
    contents = [[dense_leaf(LEAF_BYTES), leaves(1)] for _ in range(4)]
    for key, content in enumerate(contents):
        put(coordinator, key, b"".join(content))
    gevent.sleep(5)
    pairs = [(key, leaf) for key in range(4) for leaf in contents[key]]
    held = {it: [pair for pair in pairs if it in holders(cluster, pair[1])] for it in others}
    member = max(others, key=lambda it: len(held[it]))
    (key, removed), (_, live), *_ = held[member]
    remove(coordinator, key)
    gevent.sleep(2)
    coordinator.call(coordinator.engine.audit.backlog.walk_again)  # its daily walk
    gevent.sleep(5)
    lose(member, removed)
    gevent.sleep(20)
    lose(member, live)
    wait_hours()
    assert block_of(live) in stored(cluster), [verdict(it) for it in cluster]


def test_a_snapshot_that_counts_on_a_removed_stripe_is_repaired(folder):
    Cluster.has_packs = False  # otherwise the lone leaf is cut
    cluster, _ = large_store(folder, [0, 0, 0], cluster__parity="2+1")
    a = ranked(cluster, SHARD)[0]
    leaf = next(it for it in iter(lambda: leaves(1), None) if ranked(cluster, shard_of(block_of(it)))[2] is a)
    put(a, "small", leaf)
    put(a, "large", leaves(2))
    store(a, dense_leaf(LEAF_BYTES) + leaf)
    a.ask("snapshot", "bkt")
    remove(a, "small")
    gevent.sleep(3)
    for it in cluster:
        it.call(it.engine.audit.backlog.walk_again)
    until(lambda: len(holders(cluster, leaf)) == 1, "only the stripe protects it", HOUR_S)
    a.ask("remove", "file")
    gevent.sleep(2)
    a.call(a.engine.audit.backlog.walk_again)
    gevent.sleep(5)
    lose(holders(cluster, leaf)[0], leaf)
    wait_hours()
    assert holders(cluster, leaf), [verdict(it) for it in cluster]


def test_a_join_after_deletes_comes_to_rest(folder):
    cluster, _ = large_store(folder, [0, 0])
    for number in range(12):
        put(cluster[0], number, b"%d" % number * 999)
    gevent.sleep(3)
    for number in range(12):
        remove(cluster[0], number)
    cluster.add_machine()
    gevent.sleep(10)
    wait_hours()
    compared, compare = [], disk_diff.compare
    disk_diff.compare = lambda *args: compared.append(1) or compare(*args)
    gevent.sleep(20)
    assert not compared, (len(compared), [(verdict(it), it.engine.audit.surplus) for it in cluster])


@pytest.mark.parametrize("trouble", ["absent disk", "lost block"])
def test_lasting_trouble_does_not_cause_a_walk_for_each_delete(folder, trouble):
    if trouble == "lost block":
        cluster, work = large_store(folder, [0], **ONE_COPY)
        put(cluster[0], "lost", b"lost" * 999)
        lose(cluster[0], b"lost" * 999)
    else:
        cluster, work = large_store(folder, [4], cluster__parity="3+1")
        put(cluster[0], "large", leaves(3))
        cluster[0].pull(cluster[0].drives[-1])
    gevent.sleep(40)
    work.clear()
    for number in range(12):
        put(cluster[0], "key", b"%d" % number * 999)
        gevent.sleep(15)
    assert work["walks"] <= 2, work


@pytest.mark.parametrize("delay_s", [0, 5])
def test_the_return_of_a_member_causes_no_walk(folder, delay_s):
    cluster, work = large_store(folder, [0, 0, 0], cluster__replicas="3")
    a, _, c = cluster
    kill(cluster, c)
    for number in range(8):
        put(a, number % 6, b"%d" % number * 999)
    pass_time(61 * MINUTE_S)
    gevent.sleep(20 + delay_s)
    away = work["walks"]
    c.start()
    await_healthy(*cluster)
    gevent.sleep(40)
    assert (away, work["walks"]) == (0, 0), (away, work["walks"])


@pytest.mark.parametrize("how", ["parity", "parity, restart"])
def test_a_conversion_frees_its_replicas(folder, how):
    cluster, _ = large_store(folder, [0, 0, 0])
    store(a := cluster[0], (leaf := leaves(1)) + leaves(1), replicas=3)
    gevent.sleep(5)
    a.cli("convert", "file", "--parity=2+1")
    if how == "parity, restart":
        gevent.sleep(8)
        restart(*cluster)
    wait_hours()
    assert len(holders(cluster, leaf)) == 1


def test_a_node_that_starts_without_its_block_files_is_repaired(folder):
    cluster, _ = large_store(folder, [0, 0, 0])
    for number in range(12):
        put(cluster[0], number, b"%d" % number * 999)
    gevent.sleep(9)
    files = len(layout(cluster))
    stop(c := cluster[2])
    delete(c.drives)
    gevent.sleep(20)
    c.start()
    wait_hours()
    assert len(layout(cluster)) == files, [verdict(it) for it in cluster]
