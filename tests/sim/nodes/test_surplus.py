"""Surplus copies go in the end, and none goes too early (docs/internals/REMOVAL.md)."""

import gevent

from devtools.sim.cluster import until
from devtools.sim.gate import Gate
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
