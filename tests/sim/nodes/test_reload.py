"""A reload also reaches the workers that are waiting, and the limits that follow from an option."""

import gevent

from devtools.sim.cluster import until
from p2pfs.repair.repair_pace import BURST_S
from tests.sim.nodes.clusters import await_healthy, start


def reload(machine, option, value):
    machine.options[option] = value
    machine.reload()
    gevent.sleep(1)


def test_a_shorter_audit_interval_ends_the_wait_for_the_old_one(folder):
    (a,) = start(folder, [0])
    await_healthy(a)
    gevent.sleep(120)
    runs = []
    a.engine.audit._regular.run = lambda run=a.engine.audit._regular.run: runs.append(run())
    reload(a, "repair.audit_interval", "5s")
    until(lambda: runs, "it audits", 5)


def test_a_shorter_scrub_period_reaches_the_parity_check(folder):
    (a,) = start(folder, [0])
    samples = []
    a.subjects.parity_check.check_sample = samples.append
    reload(a, "storage.scrub_period", "1h")
    gevent.sleep(130)
    assert samples == [1, 1]


def test_a_lower_rate_lowers_the_burst(folder):
    (a,) = start(folder, [0])
    reload(a, "repair.rate", "1MiB")
    a.engine.audit.pace.count(0)
    assert a.engine.audit.pace._limit.burst == int(2**20 * BURST_S)
