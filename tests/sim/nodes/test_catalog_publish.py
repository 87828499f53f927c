"""Who counts as a holder of a new pin, which stamp it gets, and what a failure leaves behind."""

import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, MINUTE_S, until
from devtools.sim.gate import Gate, before
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.catalog.replicated_catalog import ATTEMPTS
from p2pfs.cluster import hlc
from tests.sim.nodes.catalogs import agreed_names, catalog_of, plant, record, start_passive
from tests.sim.nodes.clusters import names, store
from tests.sim.nodes.versions import beside_old_member


def publish(machine, records):
    """Return the names of the nodes that count as holders."""
    return machine.engine.cluster.names(machine.call(lambda: machine.engine.catalog.publish(records)).holders)


def fail_to_publish(machine, pin, error, words):
    def attempt():
        with pytest.raises(error, match=words):
            machine.engine.catalog.publish([pin])

    machine.call(attempt)


def fail_to_store(machine, words):
    with pytest.raises(errors.TooFewNodes, match=words):
        store(machine, b"x")


@pytest.mark.parametrize("when", ["before", "meanwhile", "after"])
def test_a_failed_store_does_not_remove_the_same_pin_of_another_node(folder, when):
    def store_elsewhere(now):
        if now == when:
            plant(b, [record("file", cid=cid)])

    a, b = cluster = start_passive(folder, 2, 2)
    cid = store(a, b"x", "other").cid
    store_elsewhere("before")
    before(a.engine.catalog, "publish", lambda: store_elsewhere("meanwhile") or b.stop())
    fail_to_store(a, "0 of the 1 other nodes needed")
    assert catalog_of(a).counts() == (1, 0)
    b.start()
    store_elsewhere("after")
    assert agreed_names(cluster) == {"file", "other"}


def test_a_failed_store_names_the_nodes_that_keep_its_pin(folder):
    a, b, c = cluster = start_passive(folder, 3, 3)
    before(a.engine.catalog, "publish", c.crash)
    fail_to_store(a, r"1 of the 2 other nodes needed took its pin \(b: it stays there\)")
    assert (names(a), names(b)) == (set(), {"file"})
    c.start()
    assert agreed_names(cluster) == {"file"} and store(a, b"x")


def test_a_node_that_drains_does_not_count(folder):
    a, b, c = start_passive(folder, 3, 2)
    a.ask("drain")
    until(lambda: len(b.engine.cluster.order(0)) == 2, "the others know")
    assert store(a, b"x", "a") and store(b, b"x", "b")
    catalog_of(c).max_records = 2
    fail_to_store(b, "0 of the 1 other nodes needed")
    fail_to_store(a, "1 of the 2 other nodes needed")


@pytest.mark.parametrize("is_late", [False, True])
def test_a_store_outranks_an_unknown_tombstone_from_a_fast_clock(folder, is_late):
    """A late answer comes after the third node has completed the quorum."""
    a, b, c = cluster = start_passive(folder, 3, 2)
    plant(b, [record("file", 60, cid=store(a, b"x").cid, removed=True)])
    before((b if is_late else c).engine.catalog, "merge", lambda: gevent.sleep(0.5))
    store(a, b"x")
    assert agreed_names(cluster) == {"file"}


def test_its_attempts_are_limited_and_the_last_waits_for_a_quorum(folder):
    def remove_first(records):
        stamps.extend(it.stamp for it in records)
        merge([it._replace(removed=True, stamp=it.stamp + 5) for it in records])
        return merge(records)

    beside_old_member()  # a tombstone with a history says what it has seen
    a, b, c = start_passive(folder, 3, 2)
    stamps, merge = [], b.engine.catalog.merge
    b.engine.catalog.merge = remove_first
    before(c.engine.catalog, "merge", lambda: gevent.sleep(0.5))
    store(a, b"x")
    assert stamps == [stamps[0] + 6 * it for it in range(ATTEMPTS)] and names(a) == names(c) == {"file"}


def test_a_removal_applies_locally_while_a_peer_hangs(folder):
    a, b = start_passive(folder, 2, 2)
    store(a, b"x")
    with Gate(b.engine.catalog, "merge"):
        answers = []
        in_background(lambda: answers.append(a.ask("remove", "file")))
        gevent.sleep(2)
        assert not names(a) and not answers


def test_records_are_checked_first_and_sent_in_messages_that_a_peer_accepts(folder):
    a, b = start_passive(folder, 2)
    for field in ("size", "blocks"):
        fail_to_publish(a, record("file", **{field: 2**53}), errors.ProtocolError, f"{field} cannot be {2**53}")
    assert publish(a, [record(f"{it:01000}") for it in range(1000)]) == "a, b"
    assert catalog_of(a).counts() == catalog_of(b).counts() == (1000, 0)


def test_a_full_catalog_takes_removals_but_no_pins_and_does_not_count(folder):
    (a, b), full = start_passive(folder, 2), r"full with 3 records; see \[storage\] max_pins"
    catalog_of(a).max_records = 3
    plant(a, map(record, "12345"))
    with pytest.raises(errors.NoSpace, match=full):
        a.engine.catalog.check_space()
    fail_to_publish(a, record("file"), errors.NoSpace, full)
    a.ask("remove", "1")
    assert "1" not in names(b) and publish(b, [record("file")]) == "b" and catalog_of(a).counts() == (2, 1)
    catalog_of(a).max_records = 4
    store(a, b"x")


def test_stamps_from_a_clock_that_was_days_ahead_are_refused_by_peers_and_then_by_their_writer(folder):
    a, b = start_passive(folder, 2)
    a.host.skew_s = 2 * DAY_S
    until(lambda: not a.engine.clock.confirmed_ms(), "it goes by its own clock")
    assert publish(a, [record("ahead", stamp=a.call(a.engine.catalog.stamp))]) == "a"
    a.host.skew_s = 0
    with pytest.raises(errors.Refused, match="future"):
        store(a, b"x")
    assert (names(a), names(b)) == ({"ahead"}, set())


def test_no_record_moves_a_clock_so_far_that_peers_refuse_its_stamps(folder):
    a, b = start_passive(folder, 2)
    catalog = a.engine.catalog
    plant(a, [record("last", stamp=hlc.MAX_STAMP), record("far", stamp=1 << 60), record("first", stamp=0)])
    assert names(a) == {"first"} and hlc.ms_of(a.call(catalog.stamp)) / 1000 < time.time() + 1
    b.host.skew_s = -30 * MINUTE_S
    until(lambda: not b.engine.clock.confirmed_ms(), "it goes by its own clock")
    plant(a, ahead := [record("live", DAY_S - 5), record("removed", DAY_S - 5, removed=True)])
    new = a.call(lambda: catalog.superseding(record(it.name, removed=not it.removed) for it in ahead))
    assert [it.stamp for it in new] == [it.stamp + 1 for it in ahead]
    assert publish(a, [record("file", stamp=a.call(catalog.stamp))]) == "a, b"
