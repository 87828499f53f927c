"""Nodes that stand still for a long time, or are stopped in the middle of a request."""

import gevent

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.loop import in_background
from p2pfs import errors
from tests.sim.nodes.clusters import leaves, start, store


def test_a_node_that_was_frozen_during_a_pass_repairs_again_within_minutes(folder):
    cluster = start(folder, [0])
    cluster.settle()
    with Gate(cluster[0].engine.audit.passes, "check_new_pins") as checking:
        store(cluster[0], leaves(1), "first")
        checking.wait()
        pass_time(20 * DAY_S)
    gevent.sleep(5)
    store(cluster[0], leaves(1), "second")
    pass_time(HOUR_S / 4)
    assert cluster[0].ask("status").audit.is_current


def test_status_says_so_while_a_date_from_a_wrong_clock_blocks_stores(folder):
    cluster = start(folder, [0])
    cluster[0].host.skew_s = 3 * DAY_S
    pass_time(DAY_S)
    store(cluster[0], leaves(1), "from the future")
    cluster[0].host.skew_s = 0.0
    for _ in range(5):
        pass_time(DAY_S)
        status = cluster[0].ask("status")
        try:
            store(cluster[0], leaves(1))
        except errors.P2pfsError:
            assert status.verdict != "healthy"
    cluster.settle()


def test_a_request_that_a_shutdown_ends_gets_503(folder):
    cluster = start(folder, [0])
    cluster.create_bucket("bucket")
    until(lambda: cluster[0].s3("PUT", "/bucket/first", b"x").status == 200, "it takes objects")
    with Gate(cluster[0].engine.proposer._forward_batcher, "submit") as committing:
        putting = in_background(lambda: cluster[0].s3("PUT", "/bucket/second", b"x"))
        committing.wait()
        stopping = in_background(cluster[0].stop)
        assert putting().status == 503
    stopping()
