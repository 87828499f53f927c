"""Small clusters that behave as large ones do."""

import collections

import gevent

from devtools.sim.cluster import until
from p2pfs.disks.blocks import disk_store
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.listing import Listing
from p2pfs.disks.index import live_index
from p2pfs.disks.index.block_index import BlockIndex
from p2pfs.disks.index.stripe_index import StripeIndex
from p2pfs.gateway.s3.handlers import multipart
from p2pfs.repair.audit import audit
from p2pfs.repair.audit.audit_schedule import AuditWork
from p2pfs.repair.mark import live_set
from p2pfs.repair.scrub.scrub import Scrub
from tests.sim.nodes.buckets import with_bucket


def large_store(folder, disks, **options):
    """Return a cluster that behaves as a large one does, and counters of its work."""
    def count(target, method, name, amount=lambda _: 1):
        def counted(*args):
            result = call(*args)
            work[name] += 0 if "LIMIT 1" in str(args[1:2]) else amount(result)  # one for each shard, however large
            return result

        call = getattr(target, method)
        setattr(target, method, counted)

    live_set.MIN_INDEXED_BLOCKS, audit.MAX_LISTED_AT_START, multipart.MIN_PART_BYTES = 1, 0, 1
    disk_store.MAX_LISTED_BLOCKS, Listing.modified_shards = 0, lambda *_: ()  # directories have the real time
    Scrub.start = lambda _: None
    work = collections.Counter()
    count(live_set.LiveSet, "walk", "walks")
    count(live_index.LiveIndex, "shard", "whole shards", lambda it: len(it) > 20)
    count(StripeIndex, "stripes", "whole shards", lambda it: len(it) > 20)
    count(DiskStore, "_probe", "file lookups")
    for target, method in (
        (BlockIndex, "_query"), (BlockIndex, "_select_keys"), (StripeIndex, "_query"), (StripeIndex, "_column"),
        (live_index, "_between"),
    ):
        count(target, method, "index rows", len)
    cluster = with_bucket(folder, disks, objects=1, **options)
    until(lambda: all(it.engine.audit.live_set.is_indexed for it in cluster), "the live sets are indexed")
    gevent.sleep(6)
    work.clear()
    return cluster, work


def remove(machine, key):
    assert machine.s3("DELETE", f"/bkt/{key}").status == 204


def begin_walk(machine):
    machine.call(lambda: machine.engine.audit.backlog.add(AuditWork.WALK))
