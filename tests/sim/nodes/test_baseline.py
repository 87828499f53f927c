"""A start, and the return of a member, cost what has changed. What was wrong before is still found afterwards."""

import contextlib
import itertools
import sqlite3

import gevent
import pytest

from devtools.harness.dense import SHARD, dense_leaf
from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from p2pfs.repair.audit.audit_schedule import BASELINE_S
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.resync import Resync
from p2pfs.repair.stripes.stripe_repair import StripeRepair
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put
from tests.sim.nodes.catalogs import hide_oldest_of_three_pins
from tests.sim.nodes.clusters import LEAF_BYTES, await_healthy, block_of, kill, leaf_on, leaves, restart, stop, store
from tests.sim.nodes.large_store import begin_walk, large_store, remove

pytestmark = pytest.mark.trouble
LAYOUTS = pytest.mark.parametrize(("disks", "code"), [([4], "3+1"), ([0, 0, 0], "2+1")])
KEYS = itertools.count()


def fill(machine, code, count):
    """Put this many small objects and stripes into one shard, and return the last of each."""
    for _ in range(count):
        put(machine, next(KEYS), small := dense_leaf(999))
        put(machine, next(KEYS), (leaf := dense_leaf(LEAF_BYTES)) + leaves(int(code[0]) - 1))
    return block_of(small), block_of(leaf)


def await_baseline(cluster):
    await_healthy(*cluster)
    pass_time(600)  # for surplus copies
    gevent.sleep(BASELINE_S + 10)


def counts(cluster):
    until(lambda: all(it.engine.audit.is_current for it in cluster), "the counts are current")
    return [(it.engine.audit.diff.counts, it.engine.audit.stripes.counts) for it in cluster]


def assert_counts_are_true(cluster):
    before = counts(cluster)
    for machine in cluster:
        machine.ask("audit", wait=True)
    assert counts(cluster) == before


def ranked(cluster):
    order = cluster[0].engine.cluster.order(SHARD)
    return sorted(cluster, key=lambda it: order.index(it.engine.cluster.id))


def copies(cluster, block):
    return sum(block in it.blocks for it in cluster.drives)


@LAYOUTS
def test_a_start_costs_the_same_with_50_times_the_objects(folder, disks, code):
    def cost_after(more):
        fill(a, code, more)
        await_baseline(cluster)
        fill(a, code, 2)
        gevent.sleep(6)
        store(a, dense_leaf(999), f"pin{more}")
        work.clear()
        a.crash()
        a.start()
        await_healthy(*cluster)
        gevent.sleep(10)
        return work.copy()

    cluster, work = large_store(folder, disks, cluster__parity=code)
    a = cluster[0]
    sparse, dense = cost_after(1), cost_after(50)
    assert not dense["walks"] and all(dense[name] <= 1.2 * sparse[name] for name in dense), (sparse, dense)
    assert_counts_are_true(cluster)


@pytest.mark.parametrize(("nodes", "options"), [
    (3, {"cluster__replicas": "3"}), (4, {"cluster__parity": "2+1", "repair__out_after": "2h"}),
])
def test_the_return_of_a_member_costs_only_what_it_has_missed(folder, nodes, options):
    def cost_after(more):
        fill(a, "2+1", more)
        await_baseline(cluster)
        kill(cluster, away)
        gevent.sleep(10)
        pass_time(HOUR_S / 4)
        gevent.sleep(10)
        work.clear()  # the others have counted what is at risk
        gevent.sleep(40)
        assert not work["whole shards"]
        fill(a, "2+1", 2)
        gevent.sleep(3)
        work.clear()
        away.start()
        await_baseline(cluster)
        return work.copy()

    cluster, work = large_store(folder, [0] * nodes, repair__audit_interval="1d", **options)
    away, a, *_ = ranked(cluster)
    cost = cost_after(25)
    assert not cost["walks"] and not cost["whole shards"]
    assert_counts_are_true(cluster)


@LAYOUTS
@pytest.mark.parametrize("wait_s", [3, 2 * BASELINE_S])
def test_a_loss_is_repaired_although_all_crash_after_it_was_noticed(folder, disks, code, wait_s):
    cluster, _ = large_store(folder, disks, cluster__parity=code)
    before = {it: copies(cluster, it) for it in fill(cluster[0], code, 2)}
    await_baseline(cluster)
    with Gate(Resync, "_fetch_all"), Gate(StripeRepair, "repair"), Gate(DiskManager, "_balance"):
        for lost in before:
            delete([it for it in cluster.drives if lost in it.blocks][:1], lambda block, _, lost=lost: block == lost)
        for machine in cluster:
            machine.call(lambda it=machine: it.engine.local.have(list(before)))
        gevent.sleep(wait_s)
        for machine in cluster:
            machine.crash()
    for machine in cluster:
        machine.start()
    until(lambda: all(copies(cluster, it) >= least for it, least in zip(before, (2, 1), strict=True)), "all is back")
    await_healthy(*cluster)
    assert_counts_are_true(cluster)


def test_a_member_that_returns_from_a_backup_gets_what_the_others_have_long_counted(folder):
    cluster, _ = large_store(folder, [0, 0, 0], cluster__parity="2+1")
    a, b, _ = ranked(cluster)
    fill(a, "2+1", 1)
    await_baseline(cluster)
    stop(b)
    (drive,) = (it for it in cluster.drives if it.machine == b.name)
    put_back = drive.back_up()
    b.start()
    await_healthy(*cluster)
    fill(a, "2+1", 2)
    await_baseline(cluster)
    stop(b)
    blocks = set(drive.blocks)
    put_back()
    b.start()
    until(lambda: drive.blocks.keys() >= blocks, "it has its blocks again", 25)


@pytest.mark.parametrize("damage", [
    None, "UPDATE stamp SET serial = 0", "DELETE FROM blocks", "UPDATE maps SET is_live = 0", "DELETE FROM stripes",
    "UPDATE stripes SET record = x'00'", "UPDATE baseline SET value = replace(value, '2', '3')",
])
def test_a_damaged_index_of_stripes_does_not_keep_a_disk_from_being_repaired(folder, damage):
    cluster, _ = large_store(folder, [5], cluster__parity="3+1")
    _, leaf = fill(a := cluster[0], "3+1", 2)
    await_baseline(cluster)
    stop(a)
    path = a.system.path / "index" / "stripes.sqlite"
    with contextlib.closing(sqlite3.connect(path)) as db, db:
        db.create_function("digest", -1, lambda *_: 0)
        db.create_function("part_of", 1, lambda _: 0)
        db.execute(damage) if damage else path.unlink()
    next(it for it in cluster.drives if leaf in it.blocks).wipe()
    a.start()
    until(lambda: copies(cluster, leaf), "the leaf is rebuilt")


def test_a_live_set_from_a_damaged_catalog_is_not_restored(folder):
    cluster, _ = large_store(folder, [0, 0])
    a, b = cluster
    store(a, content := leaf_on(a, b), "two")
    store(a, content, "one", replicas=1)
    store(a, leaves(1), "other")
    await_baseline(cluster)
    hide_oldest_of_three_pins(b)
    begin_walk(b)
    until(lambda: b.engine.catalog.catalog.quarantined, "it is rebuilt")
    restart(b)
    gevent.sleep(60)
    assert copies(cluster, block_of(content)) == 2


def test_a_removed_stripe_is_forgotten_although_a_crash_has_left_no_baseline(folder):
    cluster, _ = large_store(folder, [4], cluster__parity="3+1")
    put(a := cluster[0], "big", leaves(3))
    await_baseline(cluster)
    remove(a, "big")
    audit = a.engine.audit
    gevent.sleep(6)
    with Gate(audit.diff, "compare") as comparing:
        with Gate(audit.passes, "_walk"):
            a.call(audit.run)  # `gc`, once `gc_grace` has passed
            gevent.sleep(1)
            pass_time(25 * HOUR_S)
        comparing.wait()
        a.crash()
    a.start()
    gevent.sleep(20)
    for _ in range(2):
        pass_time(25 * HOUR_S)
        a.cli("gc", code=None)
        gevent.sleep(20)
    a.ask("audit", wait=True)
    gevent.sleep(10)
    assert not a.engine.audit.stripes.counts.stripes


@pytest.mark.parametrize("name", ["live", "stripes"])
def test_a_damaged_table_of_open_entries_falsifies_no_count(folder, name):
    cluster, _ = large_store(folder, [4], cluster__parity="3+1")
    fill(a := cluster[0], "3+1", 1)
    await_baseline(cluster)
    gevent.sleep(60)
    fill(a, "3+1", 1)
    gevent.sleep(8)
    before = counts(cluster)
    stop(a)
    with contextlib.closing(sqlite3.connect(a.system.path / "index" / f"{name}.sqlite")) as db, db:
        assert db.execute("UPDATE open SET shard = shard + 2").rowcount
    a.start()
    gevent.sleep(20)
    assert counts(cluster) == before


@pytest.mark.parametrize("is_late", [False, True])
def test_substitutes_go_when_the_member_returns(folder, is_late):
    def big(machine):
        return max(machine.system.blocks.values()) >= LEAF_BYTES

    cluster, _ = large_store(folder, [0] * 4, cluster__parity="2+1")
    put(cluster[0], "big", dense_leaf(LEAF_BYTES) + leaves(1))
    await_baseline(cluster)
    (spare,) = (it for it in cluster if not big(it))
    away = [it for it in ranked(cluster) if it is not spare][-1]
    kill(cluster, away)
    gevent.sleep(5)
    with Gate(spare.engine.audit.stripes, "_check_changes") if is_late else contextlib.nullcontext():
        pass_time(11 * 60)
        until(lambda: big(spare), "it has the substitute")
    gevent.sleep(10)
    away.start()
    await_baseline(cluster)
    for _ in range(3):
        pass_time(HOUR_S)
        gevent.sleep(10)
    assert not big(spare)


def test_garbage_is_found_in_a_shard_that_was_empty_at_the_start(folder):
    cluster, _ = large_store(folder, [0], storage__scrub_period="365d")
    (a,), block = cluster, block_of(leaf := dense_leaf(999))
    token = a.call(lambda: a.engine.local.put(block, memoryview(leaf)))
    assert a.call(lambda: a.engine.local.store.discard(block, token))  # as a failed store does
    a.call(lambda: a.engine.audit.backlog.compare_again([SHARD]))
    await_baseline(cluster)
    a.crash()
    a.start()
    await_healthy(a)
    a.call(lambda: a.engine.local.put(block, memoryview(leaf)))
    for _ in range(3):
        pass_time(DAY_S + HOUR_S)
    assert not copies(cluster, block)
