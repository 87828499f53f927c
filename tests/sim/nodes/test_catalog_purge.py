"""Purging tombstones neither brings back a removed pin nor loses a live one."""

import contextlib
import itertools

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import before
from devtools.sim.histories import await_members, converge, forget, start_cluster
from p2pfs.catalog.catalog_dump import read_snapshot
from p2pfs.pins.versions import Versions
from tests.sim.nodes.catalogs import agreed_names, apart, catalog_of, compare, plant, purge, record, start_passive
from tests.sim.nodes.clusters import boot, names, pin, restart, stop, watch_log


def compare_in_turn(*pairs):
    assert not any(itertools.starmap(compare, pairs))


def dropped_files(cluster):
    return [path for it in cluster for path in it.system.path.glob("catalog-dropped-*.jsonl")]


def with_pins(folder, size, *more):
    """Return nodes whose watermarks show that all have seen the pin `gone`, and these."""
    cluster = start_passive(folder, size)
    pin(cluster[0], "gone", *more)
    pass_time(HOUR_S)
    converge(cluster)
    return cluster


def remove_without_trace(*side):
    """Let some nodes, which are cut off, forget the others, remove `gone`, and purge its tombstone."""
    forget(side)
    side[0].ask("remove", "gone")
    pass_time(100 * DAY_S)
    assert purge(*side) == [1] * len(side)


def test_a_purge_needs_age_and_all_members_and_no_sync_undoes_it(folder):
    a, b, c = cluster = with_pins(folder, 3)
    b.ask("remove", "gone")
    tombstones = catalog_of(a).records_after(None, 1)
    pass_time(89 * DAY_S)
    assert purge(a) == [0]
    pass_time(2 * DAY_S)
    c.crash()
    assert purge(a) == [0] and not a.engine.cluster.dead_members()
    until(a.engine.cluster.dead_members, "it counts as dead")
    assert purge(a) == [0]
    c.start()
    await_members(cluster)
    assert purge(a) == [1]
    compare_in_turn((a, b), (b, a))
    plant(a, tombstones)  # as from a member that has read the digests before the purge
    assert not a.call(lambda: a.engine.catalog.count_rejected(tombstones))
    assert catalog_of(a).counts() == (0, 0) and purge(b, c) == [1, 1]
    assert not any(any(catalog_of(it).digests().buckets) for it in cluster)


@pytest.mark.parametrize("asks_first", [True, False])
def test_a_node_that_returns_drops_the_removed_pin_and_keeps_its_new_one(folder, asks_first):
    a, b = cluster = with_pins(folder, 2, "stays")
    old, log = catalog_of(b).find_name("gone"), watch_log(b)
    with apart(cluster, b):
        pin(b, "new")
        remove_without_trace(a)
        restart(b)
    compare_in_turn((b, a) if asks_first else (a, b))
    assert names(a) == agreed_names(cluster) == {"stays", "new"}
    (path,) = dropped_files(cluster)
    assert list(read_snapshot(path, pytest.fail)) == [old] and str(path) in "".join(log)
    assert catalog_of(b).record(old.key).stamp == old.stamp + 1, "any later store must win"
    assert purge(a, b) == [0, 1] and agreed_names(cluster) == {"stays", "new"}


def test_a_pin_that_it_has_stored_again_stays(folder):
    a, b = cluster = with_pins(folder, 2)
    with apart(cluster, b):
        remove_without_trace(a)
        pin(b, "gone")
    assert agreed_names(cluster) == {"gone"}


def test_two_nodes_that_return_do_not_bring_a_pin_back_to_each_other(folder):
    a, b, c = cluster = with_pins(folder, 3)
    with apart(cluster, a):
        remove_without_trace(a)
        compare_in_turn((b, c), (c, b))
    compare_in_turn((b, a), (c, b), (b, c), (b, a), (c, a))
    assert not agreed_names(cluster)


@pytest.mark.parametrize("asks_first", [True, False])
def test_nor_does_one_that_first_meets_a_member_that_is_new_to_it(folder, asks_first):
    a, b = cluster = with_pins(folder, 2)
    b.stop()
    new = cluster.add_machine()
    until(lambda: new.engine.cluster.live_peers() and a.engine.cluster.live_peers(), "they have met")
    compare_in_turn((a, new), (new, a))
    remove_without_trace(a, new)
    b.start()
    await_members(cluster)
    compare_in_turn((b, new) if asks_first else (new, b), (a, new), (b, a))
    assert not names(new) and not agreed_names(cluster)


def test_a_pin_stays_if_its_holder_got_it_only_after_the_last_sync(folder):
    a, b, c = cluster = with_pins(folder, 3)
    plant(c, [record("late", origin=c.engine.cluster.id)])
    pass_time(HOUR_S)
    compare_in_turn((a, b), (b, a), (b, c), (c, b))
    with apart(cluster, a):
        remove_without_trace(a)
    compare_in_turn((b, a), (a, b))
    assert agreed_names(cluster) == {"late"}


def test_a_pin_stays_if_the_last_sync_was_during_its_store(folder):
    def sync_and_part():
        gevent.sleep(70)  # watermarks have a minute of slack
        converge(cluster)
        stack.enter_context(apart(cluster, b))

    a, b = cluster = with_pins(folder, 2)
    with contextlib.ExitStack() as stack:
        before(Versions, "commit_pins", sync_and_part)
        pin(a, "slow")
        remove_without_trace(b)
    assert agreed_names(cluster) == {"slow"}


def test_a_pin_stays_if_the_other_catalog_had_no_room_for_it(folder):
    a, b = cluster = with_pins(folder, 2)
    catalog_of(a).max_records = 1
    pin(b, "rejected")
    pass_time(HOUR_S)
    assert "full" in compare(a, b) and "full" in compare(b, a)
    with apart(cluster, b):
        remove_without_trace(a)
    assert agreed_names(cluster) == {"rejected"}


def test_years_of_downtime_lose_nothing(folder):
    a, b = cluster = with_pins(folder, 2, "old")
    b.ask("remove", "gone")
    stop(a, b)
    pass_time(1000 * DAY_S)
    boot(a, b)
    await_members(cluster)
    assert purge(a) == [1]
    pin(b, "new")
    assert agreed_names(cluster) == {"old", "new"} and not dropped_files(cluster)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_purge_while_all_clocks_were_ahead_loses_no_later_pin(folder, restarts):
    def set_clocks(skew_s):
        a.host.skew_s = b.host.skew_s = c.host.skew_s = skew_s
        pass_time(HOUR_S)

    a, b, c = cluster = with_pins(folder, 3)
    a.ask("remove", "gone")
    set_clocks(365 * DAY_S)
    compare_in_turn(*((one, other) for other, one in itertools.permutations(cluster, 2)))
    assert purge(a, b, c) == [1, 1, 1]
    set_clocks(0)
    converge(cluster)
    if restarts:
        restart(a, b, c)
        await_members(cluster)
    plant(b, missed := [record("missed", origin=b.engine.cluster.id)])
    plant(c, missed)
    pass_time(HOUR_S)
    compare_in_turn((b, a), (a, c))
    assert agreed_names(cluster) == {"missed"} and not dropped_files(cluster)


@pytest.mark.parametrize("off", ["", "b", "ac", "abc"])
def test_a_sync_while_the_clocks_were_ahead_loses_no_pin_of_the_parting_that_follows(folder, off):
    """Those in `off` are stopped for the correction. Of them, a and c start only when the wrong time has come."""
    a, b, c = cluster = start_cluster(folder, 3, 1)
    pin(a, "gone")
    a.host.skew_s = b.host.skew_s = c.host.skew_s = 2 * DAY_S
    pass_time(HOUR_S)
    converge(cluster)
    with apart(cluster, b):
        forget([a, c])
        forget([b])
        stop(*(it for it in cluster if it.name in off))
        a.host.skew_s = b.host.skew_s = c.host.skew_s = 0
        boot(*[b] * ("b" in off))
        gevent.sleep(2)
        pin(b, "new")
        pass_time(3 * DAY_S)
        boot(*[a, c] * ("a" in off))
        until(a.engine.cluster.live_peers, "a has met c")
        a.ask("remove", "gone")
        pass_time(100 * DAY_S)
        purge(a, c)
        assert not catalog_of(a).counts().removed
    assert "new" in agreed_names(cluster) and not dropped_files(cluster)
