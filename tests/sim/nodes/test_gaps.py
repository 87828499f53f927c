"""A walk that could not read a branch knows none of the blocks below it."""

import gevent
import pytest

from devtools.sim.gate import Gate
from p2pfs.repair.mark import live_set
from tests.sim.nodes.clusters import await_healthy, leaves, reasons, start, store, survival, verdict


@pytest.mark.parametrize("is_indexed", [False, True])
def test_status_is_not_healthy_until_the_blocks_below_a_returned_branch_have_their_copies(
    folder, monkeypatch, is_indexed
):
    if is_indexed:
        monkeypatch.setattr(live_set, "MIN_INDEXED_BLOCKS", 1)
    (a,) = cluster = start(folder, [1])
    cid, ((bay, drive),) = store(a, leaves(4)).cid, a.bays.items()
    gevent.sleep(10)
    drive.move(folder / "away")
    with Gate(a.engine.audit.live_set, "update_index") as long_walk:
        gevent.sleep(10)
        a.ask("audit")
        long_walk.wait()
        gevent.sleep(20)
    gevent.sleep(5)
    with Gate(a.engine.audit.live_set, "walk") as walk:
        drive.move(bay)
        cluster.add_drive(a)
        a.reload()
        gevent.sleep(45)
        assert survival(cluster, cid).disks == 0
        assert verdict(a) == "degraded" and "unreadable during the last audit" in reasons(a)
        walk.wait()
    with Gate(a.engine.disk_manager, "_balance") as balancing:
        balancing.wait()
        gevent.sleep(5)
        assert "still checking" in reasons(a)
    await_healthy(a)
    assert survival(cluster, cid).disks == 1
