"""Garbage collection: what it deletes, what a dry run reports, and each condition that pauses it."""

import io
import os
import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from p2pfs import errors
from p2pfs.formats.ipld import car
from tests.sim.nodes.blocks import delete, make_old, path_of, plant_garbage
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    PausingSource,
    await_problem,
    blocks_of,
    layout,
    leaves,
    names,
    read,
    start,
    state,
    store,
)


def held_up(machine):
    """Return why `gc` collects nothing."""
    report = machine.ask("gc")
    assert report.collected_blocks == 0
    return report.held_up


def await_collected(machine, planted):
    until(lambda: not machine.ask("gc").held_up, "nothing holds it up")
    assert machine.system.blocks.keys().isdisjoint(planted)


def test_a_removed_pin_can_be_restored_during_the_grace_period_and_not_later(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    other, cid = store(c, kept := leaves(3), "other").cid, store(a, content := leaves(3)).cid
    cluster.settle()
    before = layout(cluster)
    make_old(*cluster.machines)
    a.ask("remove", "file")
    pass_time(23 * HOUR_S)
    for report in (it.ask("gc") for it in cluster):
        assert (report.collected_blocks, report.held_up) == (0, "") and report.waiting_blocks
    assert layout(cluster) == before
    b.ask("restore", "file")
    assert read(c, "file") == content
    a.ask("remove", "file")
    pass_time(DAY_S + HOUR_S)
    until(lambda: {it for _, it in layout(cluster)} == {*blocks_of(cluster, other)}, "only the other file is left")
    with pytest.raises(errors.NotFound, match=str(cid)):
        b.ask("restore", "file")
    assert [names(it) for it in cluster] == [{"other"}] * 3 and read(b, "other") == kept


def test_a_dry_run_predicts_the_next_gc(folder):
    a, _ = cluster = start(folder, [0, 0])
    store(a, leaves(3))
    cluster.settle()
    live, planted = layout(cluster), plant_garbage(a.system, 5)
    dry = a.ask("gc", dry_run=True)
    assert dry == a.ask("gc", dry_run=True) and a.system.blocks.keys() >= planted.keys()
    assert a.ask("gc") == dry._replace(dry_run=False)
    assert (dry.collected_blocks, dry.collected_bytes, dry.held_up) == (5, sum(planted.values()), "")
    assert layout(cluster) == live and held_up(a) == ""


def test_a_lost_branch_pauses_gc_everywhere(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    cid = store(a, broken := leaves(3), "broken").cid
    store(b, whole := leaves(3), "whole")
    cluster.settle()
    for machine in cluster:  # this also drops its cached copy of the branch
        machine.stop()
    delete(cluster.drives, lambda block, _: block == cid.multihash)
    make_old(*cluster.machines)
    planted, before = plant_garbage(a.system, 2), layout(cluster)
    for machine in cluster:
        machine.start()
    gevent.sleep(5)
    assert all(str(cid) in held_up(it) for it in cluster)
    assert layout(cluster) == before, "not even the leaves below the lost branch are gone"
    assert str(cid) in map(str, a.ask("status").audit.unreadable) and read(c, "whole") == whole
    assert store(c, broken, "broken").new_blocks == 1
    assert not a.ask("gc").held_up and a.system.blocks.keys().isdisjoint(planted)
    assert read(b, "broken") == broken


def test_a_dead_half_pauses_gc_until_it_is_forgotten(folder):
    a, b = cluster = start(folder, [0, 0])
    store(a, content := leaves(3))
    cluster.settle()
    planted = plant_garbage(a.system, 3)
    b.crash()
    assert "could not be compared with b" in held_up(a), "the failure has not been detected yet"
    until(lambda: state(a, b) == "dead", "it counts as dead")
    assert held_up(a).startswith("b: dead") and "forget" in held_up(a)
    assert a.system.blocks.keys() >= planted.keys()
    await_problem(a, "dead: b")
    a.ask("forget", "b")
    await_collected(a, planted)
    assert read(a, "file") == content


def test_a_full_catalog_pauses_gc_everywhere(folder):
    a, _ = cluster = start(folder, [0, 0], cluster__replicas="3")
    c = cluster.add_machine(storage__max_pins="1")
    cluster.settle()
    store(a, leaves(1), "first")
    until(lambda: names(c), "the pin is everywhere")
    blocks = {*blocks_of(cluster, store(a, content := leaves(3), "second").cid)}
    until(lambda: c.system.blocks.keys() >= blocks, "the third copy is there")
    assert names(c) == {"first"}
    planted = plant_garbage(a.system, 1)
    make_old(c)
    assert "full with 1 records; see [storage] max_pins on this node" in held_up(c)
    assert "c (its catalog is full; see [storage] max_pins there)" in held_up(a)
    await_problem(c, "max_pins")
    c.stop()
    del c.options["storage.max_pins"]
    c.start()
    await_collected(c, ())
    await_collected(a, planted)
    assert c.system.blocks.keys() >= blocks and read(c, "second") == content


def test_a_lost_catalog_pauses_gc_on_a_lone_node(folder):
    (a,) = cluster = start(folder, [0])
    store(a, content := leaves(3))
    a.stop()
    journal = (a.system.path / "catalog.jsonl").read_bytes()

    def lose_catalog():
        for part in a.system.path.glob("catalog.*"):
            part.unlink()

    lose_catalog()
    planted, before = plant_garbage(a.system, 2), layout(cluster)
    make_old(a)
    a.start()
    assert not names(a) and "catalog" in held_up(a)
    a.crash()
    a.start()
    assert "catalog" in held_up(a) and layout(cluster) == before
    a.stop()
    lose_catalog()
    (a.system.path / "catalog.jsonl").write_bytes(journal)
    a.start()
    await_collected(a, planted)
    assert read(a, "file") == content


def test_a_clock_that_is_set_wrong_is_noticed_before_anything_is_collected(folder):
    a, _, c = cluster = start(folder, [0, 0, 0])
    cluster.settle()
    planted = plant_garbage(a.system, 1)
    c.host.skew_s = HOUR_S
    assert "the clock of c is +3600 s off ours" in held_up(a)
    await_problem(a, "the clock of c")
    c.host.skew_s = 0.0
    await_collected(a, planted)


def test_a_full_node_accepts_writes_after_gc(folder):
    (a,) = start(folder, [0], storage__max_size="2MiB")
    store(a, leaves(8)[1000:], "large")
    with pytest.raises(errors.NoSpace):
        store(a, content := leaves(6))
    a.ask("remove", "large")
    pass_time(DAY_S + HOUR_S)
    assert not a.ask("gc").held_up and not a.system.blocks
    store(a, content)
    assert read(a, "file") == content


def test_restore_and_import_replicate_again_before_they_acknowledge(folder):
    a, b = cluster = start(folder, [0, 0])
    cid = store(a, content := leaves(4)).cid
    cluster.settle()
    (_, *rest), whole, branch = blocks_of(cluster, cid), layout(cluster), a.system.read(cid.multihash)
    for machine in cluster:
        machine.engine.audit.resync._fetch = lambda live: gevent.sleep(HOUR_S)

    def drop_one_replica_each():
        a.ask("remove", cid)
        delete([a.system], lambda block, _: block in rest[:2])
        delete([b.system], lambda block, _: block in rest[2:])

    drop_one_replica_each()
    b.ask("restore", "file")
    assert layout(cluster) == whole
    drop_one_replica_each()
    receipt = b.ask("import_car", io.BytesIO(car.header([cid]) + car.frame(cid, branch) + branch), name="file")
    assert layout(cluster) == whole and (receipt.blocks, receipt.replicas) == (1, 2)
    assert [it.blocks for it in a.ask("pins")] == [5] and read(a, "file") == content
    drop_one_replica_each()
    b.crash()
    with pytest.raises(errors.NotFound, match="missing"):
        a.ask("restore", "file")


# --- long stores. Their grace period is short, because a jump of the clock would end them -------------------


def test_a_slow_store_renews_its_leases(folder):
    def pause():
        until(lambda: len(layout(cluster)) == 4, "two leaves are there twice")
        first.extend(path_of(drive, block) for drive in cluster.drives for block in drive.blocks)
        for _ in range(12):
            gevent.sleep(1)
            assert time.time() - oldest() < 4
        resumed.append(time.time())

    def oldest():
        return min(os.stat(it).st_mtime for it in first)

    cluster, content, first, resumed = start(folder, [0, 0, 0], storage__gc_grace="8s"), leaves(3), [], []
    cluster[0].ask("store", PausingSource(content, 2 * LEAF_BYTES, pause), name="slow")
    assert oldest() >= resumed[0], "they are renewed just before the pin"
    assert read(cluster[1], "slow") == content


def test_a_store_fails_on_a_lost_block_and_resumes(folder):
    def pause():
        until(lambda: len(layout(cluster)) == 6, "three leaves are there twice")
        victim = next(iter(a.system.blocks))
        delete(cluster.drives, lambda block, _: block == victim)
        gevent.sleep(3)

    (a, b), content = (cluster := start(folder, [0, 0], storage__gc_grace="4s")), leaves(4)
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        a.ask("store", PausingSource(content, 3 * LEAF_BYTES, pause), name="lost")
    assert not names(a)
    receipt = store(b, content)
    assert (receipt.replicas, receipt.new_blocks) == (2, 3), "the lost leaf, the one never sent, and the branch"
