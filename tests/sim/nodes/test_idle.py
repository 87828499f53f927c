"""Neither a shard without blocks nor an audit without news costs anything."""

import collections

import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.gate import Gate
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.set.rebalance import Rebalancer
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import LEAF_BYTES, leaves, requests, start, store


@pytest.mark.parametrize("disks", [0, 2])
def test_starts_audits_and_scrubs_visit_only_the_shards_that_have_blocks(folder, disks):
    def record(kind, name):
        method = getattr(kind, name)
        setattr(kind, name, lambda self, shard, *rest: visited[name].add(shard) or method(self, shard, *rest))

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
    of_packs = {int(it.name[:3], 16) for it in cluster[0].system.path.glob("packs/*.pack")}
    assert len(set().union(*visited.values()) - of_packs) == 4


def test_idle_audits_ask_nothing_and_the_loss_of_a_peer_is_counted(folder):
    watcher, loser = cluster = start(folder, [0, 0])
    store(watcher, leaves(16))
    cluster.settle()
    pass_time(HOUR_S + MINUTE_S)
    asked, end = requests("HAVE"), watcher.ask("status").audit.last_end
    for _ in range(2):
        pass_time(HOUR_S + MINUTE_S)
    assert requests("HAVE") == asked and watcher.ask("status").audit.last_end > end
    delete([loser.system], lambda _, size: size == LEAF_BYTES)
    with Gate(loser.engine.audit.resync, "_fetch_all"):
        loser.ask("audit")
        until(lambda: watcher.engine.audit.diff.counts.below_blocks, "the other node counts the loss")
