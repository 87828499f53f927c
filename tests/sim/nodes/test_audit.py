"""The audit collects no garbage until it has accounted for all pins, and then tries again soon."""

import os
import time

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, until
from devtools.sim.gate import Gate, before
from devtools.sim.histories import start_cluster
from p2pfs import errors, metrics
from p2pfs.admin.metrics_handler import Gauges
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.repair.audit.audit_schedule import RETRY_S
from tests.sim.nodes.blocks import delete, flip_bit, plant_block, plant_garbage
from tests.sim.nodes.catalogs import catalog_of, plant, record
from tests.sim.nodes.clusters import LEAF_BYTES, block_of, leaves, read, start, store, verdict


@pytest.mark.parametrize("reason", ["could not be walked", "the catalog was damaged"])
def test_pins_that_the_walk_has_missed_hold_gc_up_until_the_next_walk(folder, reason):
    def miss_pins():
        if "damaged" in reason:
            catalog_of(a).is_damaged = True
        else:
            root = store(a, leaves(2)).cid.multihash
            a.engine.fetcher._branches.clear()
            hidden.append((root, a.system.read(root)))
            a.system.copy_of(root).unlink()

    (a,), hidden = (cluster := start(folder, [0])), []
    cluster.settle()
    (garbage,) = plant_garbage(a.system, 1)
    before(a.engine.audit.passes._sweep, "run", miss_pins)
    began = time.monotonic()
    assert reason in a.ask("gc").held_up and garbage in a.system.blocks and not a.engine.audit.is_current
    assert hidden or not a.engine.audit._schedule.covers_pins_up_to(began), "or the horizon would advance"
    for root, data in hidden:
        plant_block(a.system, root, data)
    until(lambda: a.engine.audit.is_current and garbage not in a.system.blocks, "it has walked", RETRY_S + 5)


@pytest.mark.parametrize("removed_h", [23, 25])
def test_a_removal_that_is_learned_after_the_walk_keeps_its_blocks_for_the_grace_period(folder, removed_h):
    a, b = cluster = start_cluster(folder, 2, 2)
    cluster.settle()
    (block,) = plant_garbage(a.system, 1)
    tombstone = record("file", -removed_h * HOUR_S, cid=CID(RAW, block), removed=True)
    before(a.engine.audit.passes._sweep, "run", lambda: plant(b, [tombstone]))
    assert not a.ask("gc").held_up and (block in a.system.blocks) == (removed_h < 24)


def test_a_walk_that_began_without_a_confirmed_time_collects_nothing(folder):
    def unconfirmed_once():
        del a.engine.clock.require_ms
        raise errors.Unready("the clock jumped")

    (a,) = cluster = start(folder, [0])
    cluster.settle()
    a.engine.clock.require_ms = unconfirmed_once
    assert [a.ask("gc").held_up for _ in range(2)] == ["the clock jumped", ""]


def test_the_gauge_of_the_backlog_follows_the_repair(folder):
    def shows(size):
        a.call(next(it for it in a.subjects.handlers if isinstance(it, Gauges)).refresh_gauges)
        return b"\np2pfs_left_bytes %d.0\n" % size in metrics.render()

    a, _ = cluster = start(folder, [0, 0])
    store(a, leaves(1))
    cluster.settle()
    delete([a.system])
    with Gate(a.engine.audit.resync, "_fetch_all") as fetching:
        a.ask("audit")
        fetching.wait()
        gevent.sleep(1)
        assert shows(LEAF_BYTES)
    gevent.sleep(1)
    assert shows(0)


def test_a_damaged_copy_that_a_read_cannot_replace_is_counted_at_once(folder):
    (a,) = cluster = start(folder, [0])
    block = store(a, leaves(1)).cid.multihash
    cluster.settle()
    flip_bit(a.system, block)
    with pytest.raises((errors.Corrupt, errors.NotFound)):
        read(a, "file")
    until(lambda: verdict(a) == "lost", "it is reported")


def test_a_walk_does_not_check_old_stripes_because_other_blocks_were_written_to_their_shards(folder):
    (a,) = cluster = start(folder, [3], cluster__parity="2+1")
    store(a, content := leaves(2))
    cluster.settle()
    a.ask("remove", store(a, b"walk" * 99, "first").name)
    gevent.sleep(20)
    shard = shard_of(block_of(content[:LEAF_BYTES]))
    neighbour = next(it for it in iter(lambda: os.urandom(999), None) if shard_of(block_of(it)) == shard)
    with Gate(a.engine.audit.stripes, "_check_batch") as checking:
        store(a, neighbour, "neighbour", replicas=2)
        a.ask("remove", store(a, b"walk" * 99, "second").name)
        assert not checking.is_reached_within(20)
