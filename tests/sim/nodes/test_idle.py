"""A shard without blocks costs nothing."""

import collections

import pytest

from devtools.sim.cluster import DAY_S, pass_time
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.disks.rebalance import Rebalancer
from tests.sim.nodes.clusters import leaves, start, store


@pytest.mark.parametrize("disks", [0, 2])
def test_starts_audits_and_scrubs_visit_only_the_shards_that_have_blocks(folder, disks):
    def record(kind, name):
        method = getattr(kind, name)
        setattr(kind, name, lambda self, shard: visited[name].add(shard) or method(self, shard))

    visited = collections.defaultdict(set)
    for method in ((DiskStore, "indexed"), (DiskStore, "iterate"), (DiskStore, "in_disk_order"), (Rebalancer, "plan")):
        record(*method)
    cluster = start(folder, [disks])
    store(cluster[0], leaves(3))
    cluster[0].crash()
    cluster[0].start()
    cluster[0].ask("audit", wait=True)
    assert cluster[0].ask("scrub", wait=True).blocks >= 4
    pass_time(40 * DAY_S)
    cluster.settle()
    assert len(set().union(*visited.values())) == 4
