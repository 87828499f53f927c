"""Surplus copies go in the end, and none goes too early (docs/internals/REMOVAL.md)."""

import gevent

from devtools.sim.cluster import until
from devtools.sim.gate import Gate
from devtools.sim.loop import in_background
from tests.sim.nodes.clusters import leaves, promise, start, store


def test_a_disk_with_replicas_in_stripes_is_drained_although_a_new_member_takes_nothing(folder):
    cluster, content = start(folder, [5]), leaves(8)
    store(cluster[0], content, "coded", parity="2+1")
    promise(cluster, store(cluster[0], content, "replicated").cid, 1, 0)
    cluster.settle()
    newcomer = cluster.add_machine()
    with Gate(newcomer.services.local, "put"), Gate(newcomer.services.audit.resync, "_fetch"):
        gevent.sleep(5)
        until(lambda: cluster[0].ask("drain_disk", str(next(iter(cluster[0].bays)))).mode == "drained", "it is drained")


def test_the_live_set_has_its_blocks_while_a_walk_replaces_it(folder):
    cluster = start(folder, [0])
    block = store(cluster[0], leaves(1)).cid.multihash
    cluster.settle()
    live_set = cluster[0].services.audit.live_set
    with Gate(live_set.table, "find") as finding:
        looking = in_background(lambda: cluster[0].call(lambda: live_set.look_up([block])))
        finding.wait()
        cluster[0].ask("audit", wait=True)
    assert block in looking()
    with Gate(live_set.table, "close", is_after=True) as closing:
        cluster[0].ask("audit", wait=False)
        closing.wait()
        assert block in live_set.look_up([block])
