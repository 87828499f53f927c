"""How a new node loads a snapshot of the catalog."""

import itertools
import time

import pytest

from devtools.sim.cluster import DAY_S, until
from devtools.sim.gate import Gate
from devtools.sim.histories import compare_all, start_cluster
from p2pfs.catalog import anti_entropy, initial_sync
from p2pfs.catalog.catalog_dump import read_snapshot
from tests.sim.nodes.catalogs import catalog_of, compare, plant, record
from tests.sim.nodes.clusters import requests


def start(folder, size=2):
    """Return nodes that have 50 records, and last an empty one. A page has ten records."""
    initial_sync.MIN_RECORDS = initial_sync.PAGE_RECORDS = 10
    cluster = start_cluster(folder, size, 1)
    pins = [record(
        "aé\U0001f600\uffff"[number % 4] + str(number), 60 - number, b"%d" % (number % 7), removed=number % 5 == 0,
        expires=int(time.time() + DAY_S) * 1000 if number % 5 == 1 else None,
    ) for number in range(50)]
    for machine in cluster:
        machine.engine.anti_entropy.watermarks.reset()
        machine.call(lambda it=machine: catalog_of(it).record_loss())  # as if they had never met
    for machine in cluster.machines[:-1]:
        plant(machine, pins)
    return cluster, pins


def at_page(machine, number, action):
    """Call `action` before a node sends this page."""
    def read_page(*args):
        if next(pages) == number:
            action()
        return read(*args)

    read, pages = catalog_of(machine).records_after, itertools.count(1)
    catalog_of(machine).records_after = read_page


def pages_and_partitions():
    return requests("CATALOG"), requests("DIFFPINS")


def loaded(machine):
    return sum(catalog_of(machine).counts())


def has_watermark(machine):
    return bool(machine.call(machine.engine.anti_entropy.watermarks.snapshot))


def assert_in_sync(machine, other):
    new, old = catalog_of(machine), catalog_of(other)
    assert new.records_after(None, 1000) == old.records_after(None, 1000)
    assert (new.digests().buckets, new.counts()) == (old.digests().buckets, old.counts())
    assert list(new.check()) and has_watermark(machine)


def test_concurrent_syncs_of_a_new_node_load_one_snapshot(folder):
    (a, _, new), pins = start(folder, 3)
    announced = []
    new.engine.catalog._on_change = announced.extend
    assert compare_all(new) == {} and pages_and_partitions() == (6, 0)
    assert_in_sync(new, a)
    assert set(announced) == set(read_snapshot(new.system.path / "catalog.jsonl", pytest.fail)) == set(pins)
    assert new.engine.catalog.stamp() > pins[0].stamp


def test_pages_are_limited_in_bytes(folder):
    (a, new), _ = start(folder)
    initial_sync.BATCH, initial_sync.PAGE_BYTES = 5, 1
    assert not compare(new, a) and pages_and_partitions() == (11, 0)


def test_newer_records_win_and_changes_during_the_load_follow(folder):
    (a, new), pins = start(folder)
    removed = pins[2]._replace(removed=True, stamp=pins[2].stamp + 1)
    plant(new, [removed, pins[3]._replace(stamp=1), pins[4]])
    first = catalog_of(a).records_after(None, 1)[0]._replace(name="")
    at_page(a, 2, lambda: catalog_of(a).merge([first]))
    assert not compare(new, a)
    assert_in_sync(new, a)
    assert [catalog_of(new).record(it.key) for it in (removed, pins[3], first)] == [removed, pins[3], first]


def test_another_peer_continues_after_a_failure(folder):
    (a, b, new), _ = start(folder, 3)
    at_page(a, 4, a.crash)
    assert compare(new, a) and loaded(new) == 30 and not has_watermark(new)
    before = requests("CATALOG")
    assert not compare(new, b) and pages_and_partitions() == (before + 3, 0)
    assert_in_sync(new, b)


@pytest.mark.parametrize("pages", [1, 4])
def test_crash_in_the_middle(folder, pages):
    (a, new), _ = start(folder)
    at_page(a, pages + 1, new.crash)
    new.process.spawn(new.engine.anti_entropy.sync_soon, a.engine.cluster.id)
    until(lambda: not new.is_running, "it has crashed")
    with Gate(anti_entropy.AntiEntropy, "sync_with"):
        new.start()
        assert loaded(new) == 10 * pages and not has_watermark(new)
    until(lambda: has_watermark(new), "it has caught up")
    assert_in_sync(new, a)


@pytest.mark.parametrize("fault", ["repeats", "too many", "invalid", "ends early"])
def test_anti_entropy_replaces_a_faulty_snapshot(folder, fault):
    (a, new), pins = start(folder)
    rows = {"repeats": pins[:1], "too many": pins[:11], "invalid": [pins[0]._replace(replicas=0)], "ends early": []}
    catalog_of(a).records_after = lambda *_: rows[fault]
    for _ in range(0 if fault == "ends early" else initial_sync.MAX_FAILURES):
        assert compare(new, a) and not has_watermark(new) and loaded(new) <= 1
    assert not compare(new, a)
    del catalog_of(a).records_after
    assert_in_sync(new, a)


@pytest.mark.parametrize("reason", ["the peer is older", "it has purged"])
def test_no_snapshot_is_loaded(folder, reason):
    (a, new), pins = start(folder)
    if reason == "it has purged":
        catalog_of(new).purge(int(time.time() - DAY_S) * 1000)
    else:
        send = anti_entropy.send_pins
        anti_entropy.send_pins = lambda *args: send(*args)._replace(records=0)  # what a missing field means
    assert not compare(new, a) and loaded(new) == len(pins) and not requests("CATALOG")


def test_a_full_catalog_ends_the_load(folder):
    (a, new), _ = start(folder)
    catalog_of(new).max_records = 15
    assert "full" in compare(new, a)
    assert (loaded(new), requests("CATALOG"), has_watermark(new)) == (15, 2, False)


def test_only_periodic_syncs_leave_a_new_node_to_its_snapshot(folder):
    (a, new), pins = start(folder)
    assert not compare(a, new, may_skip=True) and not loaded(new) and not has_watermark(a)
    assert not compare(a, new) and loaded(new) == len(pins)


def test_the_load_outlasts_the_time_limit_of_a_sync(folder):
    (a, new), _ = start(folder)
    anti_entropy.COMPARE_S = 0.5
    a.engine.anti_entropy.sync_all = lambda *_: {"b": "left out"}  # the audit of `a` would compare partitions
    for number in range(1, 1 + initial_sync.MAX_FAILURES):
        at_page(a, number, lambda: time.sleep(1))
    assert "still loading" in compare(new, a) and not has_watermark(new)
    until(lambda: has_watermark(new), "it has gone on by itself")
    assert pages_and_partitions() == (6, 0)
