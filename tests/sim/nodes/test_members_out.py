"""A member that is out, because it is dead or its disk has failed, lowers no promise."""

import gevent
import pytest

from devtools.sim.cluster import until
from p2pfs import errors
from tests.sim.nodes.clusters import block_of, kill, leaves, pass_out_after, start, store, survival


def fail_disk(_, machine):
    machine.engine.local.store.fault = lambda: "it is read-only"
    gevent.sleep(10)


pytestmark = [pytest.mark.trouble, pytest.mark.parametrize("accident", [kill, fail_disk])]


def without_last(folder, nodes, accident, **policy):
    a, *_, last = cluster = start(folder, [2] * nodes)
    store(a, leaves(4), **policy)
    cluster.settle()
    accident(cluster, last)
    pass_out_after()
    until(lambda: len(a.engine.cluster.placement.owners(0, nodes)) < nodes, "it is out")
    return cluster


def test_a_write_survives_the_loss_of_another_node(folder, accident):
    a, *_ = cluster = without_last(folder, 3, accident, parity="2+1")
    assert survival(cluster, store(a, leaves(4), "new", parity="2+1").cid).nodes >= 1


def test_a_conversion_waits_and_no_other_node_may_stop(folder, accident):
    a, *_ = without_last(folder, 3, accident, replicas=3)
    a.ask("convert", "file", parity="2+1")
    gevent.sleep(40)
    assert a.ask("status").conversions.pending and a.ask("can_stop").reasons


def test_a_drain_names_the_member_that_it_waits_for(folder, accident):
    a, *_ = without_last(folder, 4, accident, parity="2+1")
    a.ask("drain")
    gevent.sleep(30)
    pass_out_after()
    gevent.sleep(20)
    assert "d" in a.ask("drain").waits_for.split()


def test_a_conversion_does_not_count_its_replicas(folder, accident):
    def confirm():
        try:
            a.subjects.conversion_worker._converter._confirm_replicas(
                [block_of(content)], replicas=3, on_disks=3, mode="verify"
            )
        except errors.TooFewNodes as error:
            return str(error)

    a, _, c = cluster = start(folder, [2] * 3)
    store(a, content := leaves(1), replicas=3)
    cluster.settle()
    assert a.call(confirm) is None
    accident(cluster, c)
    pass_out_after()
    assert a.call(confirm) == "the audit has not made all 3 replicas yet; bring back c"
