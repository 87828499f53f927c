"""An operation and the background work after it cost what has changed, not what is stored."""

import itertools

import gevent
import pytest

from devtools.harness.dense import dense_leaf
from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.gate import Gate
from p2pfs.catalog import replicated_catalog
from p2pfs.disks.blocks.crash_recovery import Recovery
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.repair.audit import audit, passes
from p2pfs.repair.mark import live_set
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import get, prepare_fork, put, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    Moves,
    PausingSource,
    await_healthy,
    block_of,
    kill,
    leaves,
    restart,
    start,
    store,
    stored,
    verdict,
)
from tests.sim.nodes.large_store import large_store, remove
from tests.sim.nodes.uploads import put_in_parts

pytestmark = pytest.mark.trouble


@pytest.mark.parametrize("kind", ["small", "stripe"])
@pytest.mark.parametrize(("disks", "code"), [([4], "3+1"), ([0, 0, 0], "2+1")])
def test_writes_cost_the_same_in_a_shard_with_100_times_the_objects(folder, disks, code, kind):
    def content():
        return dense_leaf(1024) if kind == "small" else dense_leaf(LEAF_BYTES) + leaves(int(code[0]) - 1)

    def cost_after(more):
        for _ in range(more):
            put(a, next(keys), content())
        gevent.sleep(10)
        pass_time(11 * MINUTE_S)
        gevent.sleep(10)
        work.clear()
        for key in itertools.islice(keys, 2):
            for _ in ("new", "overwritten"):
                put(a, key, content())
                gevent.sleep(6)
            put_in_parts(a, key, [content(), content()])
            gevent.sleep(6)
            remove(a, key)
        gevent.sleep(20)
        return work.copy()

    cluster, work = large_store(folder, disks, cluster__parity=code, cluster__replicas="3")
    a, keys = cluster[0], itertools.count()
    sparse, dense = cost_after(1), cost_after(100)
    assert not sparse["walks"] and sparse["index rows"]
    assert all(dense[name] <= 1.2 * sparse[name] for name in dense), (sparse, dense)
    await_healthy(*cluster)
    assert sum(it.engine.audit.stripes.counts.stripes for it in cluster) == (117 if kind == "stripe" else 0)


def test_steady_deletes_cause_one_walk_a_day_and_their_space_comes_back(folder):
    cluster, work = large_store(folder, [0])
    for hour in range(0, 76, 4):
        put(cluster[0], "key", b"%d" % hour * 999)
        pass_time(4 * HOUR_S)
        assert work["walks"] <= (hour + 4) // 24
    assert block_of(b"20" * 999) not in stored(cluster)


def test_a_removal_is_remembered_over_a_restart(folder):
    cluster, work = large_store(folder, [0])
    put(a := cluster[0], "key", content := leaves(1))
    gevent.sleep(9)
    remove(a, "key")
    restart(a)
    await_healthy(a)
    assert not work["walks"]
    for _ in range(5):
        pass_time(DAY_S / 2)
    assert block_of(content) not in stored(cluster)


def test_a_start_after_a_crash_neither_walks_nor_looks_for_each_file(folder):
    cluster, work = large_store(folder, [0, 0, 0])
    a, b, _ = cluster
    for number in range(60):
        put(a, number, dense_leaf(999) if number % 2 else b"%d" % number * 999)
    gevent.sleep(9)
    put(b, "last", leaves(1))
    b.crash()
    put(a, "missed", leaves(1))
    work.clear()
    b.start()
    await_healthy(*cluster)
    assert not work["walks"] and work["file lookups"] < 15
    assert b.call(lambda: b.engine.audit.live_set.look_up(stored(cluster))).keys() == stored(cluster)


def test_the_saved_set_of_a_discarded_history_is_not_used(folder):
    cluster, _ = large_store(folder, [0, 0, 0])
    fork, a = prepare_fork(cluster), cluster[0]
    for number in range(9):
        put(a, number, leaves(1))
    gevent.sleep(9)
    with Gate(audit.Audit, "_step"):
        fork()
        for number in range(20):
            put(cluster[1], number, b"later")
        until(lambda: get(a, "early") == b"content", "it has the other history")
        a.crash()
    a.start()
    until(lambda: a.engine.audit.is_current, "it has compared")
    assert a.call(lambda: a.engine.audit.live_set.look_up([block_of(b"content")]))


@pytest.mark.parametrize("is_removed", [True, False])
def test_only_content_that_is_still_there_is_reported_as_lost(folder, is_removed):
    cluster, _ = large_store(folder, [0], cluster__replicas="1", cluster__write_quorum="1")
    put(a := cluster[0], "key", content := leaves(1))
    gevent.sleep(3)
    remove(a, "key" if is_removed else "key0")
    delete(cluster.drives, lambda block, _: block == block_of(content))
    with Gate(live_set.LiveSet, "walk") as walking:
        a.call(lambda: a.engine.local.have([block_of(content)]))
        walking.wait()
        assert verdict(a) != "lost"
    until(lambda: verdict(a) == ("healthy" if is_removed else "lost"), "the walk has decided")


@pytest.mark.parametrize("is_index_wrong", [False, True])
def test_the_version_null_needs_a_search_only_if_its_index_is_wrong(folder, is_index_wrong):
    (a,) = with_bucket(folder, [0])
    put(a, "key", b"first")
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert a.s3("PUT", "/bkt", enabled, {"versioning": ""}).status == 200
    second, _ = (a.s3("PUT", "/bkt/key", b"later").headers["x-amz-version-id"] for _ in range(2))
    if is_index_wrong:
        LedgerReader.aliased = lambda *_: int(second, 16)
    else:
        del Backend.history
    assert a.s3("GET", "/bkt/key", query={"versionId": "null"}).body == b"first"


def test_a_small_object_gets_no_copy_that_is_removed_again(folder):
    (a,) = with_bucket(folder, [4], cluster__parity="3+1", cluster__replicas="3")
    moves = Moves()
    put(a, "key", b"x" * 999)
    gevent.sleep(20)
    assert (len(moves.written), moves.removed) == (2, [])


def test_repair_holds_back_while_a_client_uses_any_member(folder):
    def rate_mib():
        gevent.sleep(30)
        return b.call(lambda: b.engine.audit.pace.rate) // 1024**2

    (a, b), rates = start(folder, [0, 0]), []
    a.ask("store", PausingSource(leaves(8), 6 * LEAF_BYTES, lambda: rates.append(rate_mib())))
    assert (rates, rate_mib()) == ([64], 1024)


def test_forgetting_a_disk_looks_only_for_the_files_that_it_may_lose(folder):
    cluster, work = large_store(folder, [2], cluster__replicas="1", cluster__write_quorum="1")
    for number in range(40):
        put(a := cluster[0], number, content := dense_leaf(999))
    (drive,) = (it for it in cluster.drives if it is not a.system and block_of(content) not in it.blocks)
    while not drive.blocks:
        put(a, f"lost{leaves(1)[:4].hex()}", leaves(1))
    a.pull(drive)
    until(lambda: verdict(a) == "lost", "the loss is known")
    (bay,) = (it.path for it in a.ask("disks") if it.state != "ok")
    work.clear()
    assert a.cli("--json", "disk", "forget", "--dry-run", bay).json["file_count"] == 1
    assert work["file lookups"] < 20


def test_a_node_is_not_ready_before_its_disks_have_recovered(folder):
    (a,), recover = with_bucket(folder, [2], objects=1), Recovery.run
    a.crash()
    Recovery.run = lambda *args, **options: gevent.sleep(15) or recover(*args, **options)
    a.start()
    assert {it.state for it in a.ask("disks")} == {"ok"}


@pytest.mark.parametrize(("count", "walks"), [(2, 0), (12, 3)])
def test_parity_that_replaces_few_replicas_causes_no_walk(folder, count, walks):
    cluster, work = large_store(folder, [0] * 3, cluster__parity="2+1", repair__out_after="2h")
    (a, _, away), passes.REPLACED_SHARE = cluster, 0.2
    put(a, "before", leaves(12))
    kill(cluster, away)
    put(a, "meanwhile", leaves(count))
    away.start()
    gevent.sleep(90)
    await_healthy(*cluster)
    assert work["walks"] == walks


def test_a_large_catalog_is_verified_once_a_day(folder):
    (a,), checks, replicated_catalog.MAX_HOURLY_CHECKED_PINS = start(folder, [0]), [], 0
    await_healthy(a)
    gevent.sleep(5)  # the first walk has a check of its own
    a.engine.catalog.check = lambda: checks.append(1)
    for hour in range(26):
        store(a, b"content", str(hour))
        pass_time(HOUR_S + 60)
    assert len(checks) == 2, "the first is an hour after the start"
