"""Acknowledged stores survive, removed names stay away, and all catalogs converge."""

import gevent
import pytest

from devtools.sim.cluster import DAY_S, pass_time, until
from devtools.sim.gate import Gate, before
from devtools.sim.histories import History, converge, forget, start_cluster
from devtools.sim.loop import in_background
from devtools.sim.network import NETWORK
from p2pfs import errors
from p2pfs.catalog import replicated_catalog
from tests.sim.nodes.catalogs import catalog_of, compare, plant, record
from tests.sim.nodes.clusters import names, store


def assert_all_have(cluster, *expected):
    converge(cluster)
    assert [names(it) for it in cluster] == [{*expected}] * len(cluster.machines)


@pytest.mark.parametrize("seed", [27, 43, 59, 75])
def test_random_history(folder, seed):
    """`make sim ARGS=--theme=catalog` runs more."""
    History(folder, seed).run()


def test_a_node_that_returns_after_a_purge_respects_expiry_and_renewal_and_loses_no_pin(folder):
    a, b, c = cluster = start_cluster(folder, 3, 2)
    for name in ("expires", "renewed"):
        store(a, b"x", name, expires_s=10 * DAY_S)
    store(a, b"x", "stays")
    assert_all_have(cluster, "expires", "renewed", "stays")
    with cluster.partition([c]):
        forget([a, b])
        pass_time(DAY_S)
        plant(c, [record("unheard of")])
        store(a, b"x", "renewed", expires_s=300 * DAY_S)
        a.engine.cluster.expected_size = 2  # or `bootstrap_expect` would stop its collection, which purges
        pass_time(200 * DAY_S)
        until(lambda: catalog_of(a).counts() == (2, 0), "the expired pin is purged", DAY_S)
        c.stop()
    c.start()
    assert_all_have(cluster, "renewed", "stays", "unheard of")
    pass_time(100 * DAY_S)
    assert_all_have(cluster, "stays", "unheard of")


def test_a_store_outranks_a_tombstone_that_a_sync_brings_meanwhile(folder):
    a, b, _ = cluster = start_cluster(folder, 3, 2)
    plant(b, [record("file", 60, cid=store(a, b"x").cid, removed=True)])
    with Gate(a.engine.catalog, "superseding", is_after=True) as stamped:
        storing = in_background(lambda: store(a, b"x"))
        stamped.wait()
        assert not compare(b, a)
        b.crash()
    storing()
    b.start()
    assert_all_have(cluster, "file")


@pytest.mark.parametrize(("batch", "is_full"), [(1, False), (1, True), (9, True)])
def test_each_of_many_pins_outranks_its_tombstone(folder, batch, is_full):
    """They may need more messages than a store has attempts. A member that has no room for the first still answers."""
    a, b, _ = cluster = start_cluster(folder, 3, 2)
    replicated_catalog.BATCH, count = batch, replicated_catalog.ATTEMPTS + 2
    plant(a, removed := [record(str(it), it - 60, removed=True) for it in range(count)])
    plant(b, [record(str(it), it + 60, removed=True) for it in range(1, count)])
    catalog_of(b).max_records = count - is_full
    a.ask("restore", removed[0].cid)
    catalog_of(b).max_records = count
    assert_all_have(cluster, *(it.name for it in removed))


def test_a_store_whose_answers_are_lost_fails_and_its_pin_stays(folder):
    a, b = cluster = start_cluster(folder, 2, 2)
    before(a.engine.catalog, "publish", lambda: NETWORK.lost_answers.add((a.name, b.name)))
    with pytest.raises(errors.TooFewNodes, match="0 of the 1 other nodes needed took its pin; try again"):
        store(a, b"x")
    assert (names(a), names(b)) == (set(), {"file"})
    NETWORK.lost_answers.clear()
    assert_all_have(cluster, "file")


def test_a_drain_waits_until_a_quorum_has_the_pins(folder):
    def is_drained():
        gevent.sleep(3)
        return a.ask("drain").is_drained

    a, b, c = cluster = start_cluster(folder, 3, 2)
    catalog_of(b).max_records = catalog_of(c).max_records = 0
    plant(a, [record("file")])
    assert "to receive all pins" in until(lambda: a.ask("drain").waits_for, "it only waits") and not is_drained()
    catalog_of(b).max_records = 1
    assert not is_drained()
    with cluster.partition([c]):
        catalog_of(c).max_records = 1
        assert not is_drained()
    until(is_drained, "it is drained")
    assert names(b) == names(c) == {"file"}
