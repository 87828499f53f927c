"""What a comparison of two catalogs exchanges, and when it fails."""

import sqlite3
from unittest.mock import Mock

import gevent

from devtools.sim.cluster import DAY_S, pass_time, until
from devtools.sim.histories import compare_all, start_cluster
from p2pfs.catalog import anti_entropy
from p2pfs.catalog.pins import partition_of
from p2pfs.net.server import Session
from tests.sim.nodes.catalogs import agreed_names, apart, catalog_of, compare, plant, purge, record, start_passive
from tests.sim.nodes.clusters import kill, names, pin, requests


def have_been_in_sync(*machines):
    return any(it.call(it.engine.anti_entropy.watermarks.snapshot) for it in machines)


def test_only_missing_records_are_sent_and_each_change_is_reported_once(folder):
    a, b = start_passive(folder, 2)
    ours, theirs, *shared = (it for it in map(record, map(str, range(2000))) if partition_of(it.key) == 0)
    catalog, changes = a.engine.catalog, []
    catalog._on_change, catalog.merge_remote = changes.extend, Mock(wraps=catalog.merge_remote)
    plant(a, [ours, *shared])
    plant(b, [theirs, *shared])
    assert shared and not compare(a, b) and names(a) == names(b) and not compare(b, a)
    assert [it for call in catalog.merge_remote.call_args_list for it in call.args[0]] == [theirs]
    plant(a, shared)
    assert changes == [ours, *shared, theirs]


def test_a_store_wins_over_a_removal_on_the_other_side_in_either_order(folder):
    a, b = cluster = start_passive(folder, 2)
    pin(a, "one", "two", "three", "four")
    with apart(cluster, a):
        a.ask("remove", "one")
        b.ask("remove", "two")
        pin(a, "two", "three")
        pin(b, "one")
        b.ask("remove", "three")
        b.ask("remove", "four")
    assert agreed_names(cluster) == {"one", "two", "three"}


def test_a_sync_with_all_reads_their_clocks_and_names_those_that_are_absent(folder):
    a, b, c = cluster = start_passive(folder, 3)
    assert compare_all(a) == {}
    b.host.skew_s = c.host.skew_s = 5
    assert compare_all(a) == {} and [round(it.clock_ahead_s) for it in a.engine.cluster.live_peers()] == [5, 5]
    kill(cluster, c)
    b.crash()
    failures = compare_all(a)
    assert "refused" in failures["b"] and failures["c"] == "it is dead"
    a.engine.cluster.unreached[b.engine.cluster.id] = b.engine.cluster.membership.me
    assert compare_all(a)["b"] == "it cannot be reached"


def test_a_corrupt_catalog_is_rebuilt_during_a_request_and_then_compared_with_all(folder):
    a, b, c = start_cluster(folder, 3, 1)
    pin(a, "old")
    gevent.sleep(5)  # for the syncs that follow a start
    plant(b, [record("b")])
    plant(c, [record("c")])
    catalog, error = catalog_of(a), sqlite3.DatabaseError("database disk image is malformed")
    error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
    catalog._db = Mock(execute=Mock(side_effect=error), close=catalog._db.close)
    assert "old" in names(a) and catalog.quarantined
    until(lambda: names(a) == {"old", "b", "c"}, "it has asked both", 3)
    pin(a, "new")
    assert "new" in names(a) & names(b)


def test_a_rejected_stamp_leaves_both_out_of_sync(folder):
    a, b = start_passive(folder, 2)
    b.call(lambda: catalog_of(b).merge([record("ahead", 2 * DAY_S), *map(record, "12345")]))
    assert "over a day in the future" in compare(a, b) and names(a) == {*"12345"}
    assert "a timestamp so far in the future" in compare(b, a) and not have_been_in_sync(a, b)
    pass_time(2 * DAY_S)
    assert not compare(a, b) and "ahead" in names(a)


def test_so_does_a_full_catalog(folder):
    a, b = start_passive(folder, 2)
    plant(b, map(record, "12345"))
    catalog_of(a).max_records = 3
    for _ in range(2):
        assert compare_all(a) == {"b": "the catalog is full with 3 records; see [storage] max_pins on this node"}
        assert compare_all(b) == {"a": "its catalog is full; see [storage] max_pins there"}
    assert len(names(a)) == 3 and not have_been_in_sync(a, b)
    catalog_of(a).max_records = 5
    assert compare_all(b) == compare_all(a) == {} and names(a) == names(b)


def test_catalogs_that_are_full_of_different_tombstones_can_purge_them(folder):
    a, b = cluster = start_passive(folder, 2)
    for machine in cluster:
        catalog_of(machine).max_records = 3
        plant(machine, [record(machine.name + it, -100 * DAY_S, removed=True) for it in "123"])
    assert "full" in compare(a, b), "a tombstone may stand for blocks that can be restored"
    assert a.call(lambda: a.engine.anti_entropy.sync_all(a.engine.clock.now_ms())) == {}
    catalog_of(a).max_records = 4
    plant(a, recent := [record("recent", removed=True)])
    assert purge(a, b) == [3, 3] and not compare(a, b)
    assert [catalog_of(it).records_after(None, 9) for it in cluster] == [recent] * 2


def test_a_sync_is_limited_in_rejections_bytes_and_time(folder):
    def trickle(session, body):
        for _ in range(300):
            send(session, b"[]")
            gevent.sleep(0.1)
        raise AssertionError("the other node is still listening")

    (a, b), send = start_passive(folder, 2), Session.part
    plant(b, [record(str(it)) for it in range(300)])
    catalog_of(a).max_records = anti_entropy.MAX_REJECTED = 10
    assert "full" in compare(a, b) and requests("DIFFPINS") <= 21 and len(names(a)) == 10
    anti_entropy.PARTITION_BYTES = 100
    assert "over 100 bytes of records in catalog partition" in compare(a, b)
    anti_entropy.COMPARE_S, Session.part = 2, trickle
    assert "syncing catalog partition" in compare(a, b)
