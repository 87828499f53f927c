"""Conversions between replicas and codes, whose node crashes at each step, or which interrupt each other."""


import random

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.delays import DELAYS
from devtools.sim.gate import Gate, before
from p2pfs.content.upload import Upload
from p2pfs.conversion import worker
from p2pfs.conversion.convert_record import Converter
from p2pfs.conversion.pending_records import PendingRecords
from p2pfs.repair.resync import Resync
from tests.sim.nodes.clusters import audit_all, leaves, names, promise, read, start, store, survival

COPIES = {"2": 12, "3": 18, "2+1": 3 * 3 + 2, "3+1": 3 * 4 + 2, "2+2": 3 * 4 + 3, "3+2": 3 * 5 + 3, "4+2": 2 * 6 + 3}
"""The stripes of five leaves, of which those that fill none are cut, and a sixth that is too small for a stripe."""
STEPS = {
    "begun": (Converter, "convert_content"), "written": (Upload, "finish"),
    "confirmed": (Converter, "convert_content", True), "recorded": (worker.ConversionWorker, "_convert", True),
}
SLOW = [
    pytest.param([2, 2, 2], old, new, step, marks=pytest.mark.slow) for step in STEPS
    for old, new in [("3", "4+2"), ("4+2", "3+2"), ("4+2", "3"), ("2", "4+2"), ("2+1", "4+2"), ("2+1", "3"),
                     ("3", "2+1"), ("4+2", "2+1"), ("4+2", "2")]
    if "+" in new or step != "written"  # replicas are written by the audit
    if (old, new, step) != ("4+2", "3+2", "confirmed")
]


def policy(text):
    return {"parity": text} if "+" in text else {"replicas": int(text)}


def losses(text):
    return int(text[-1]) - ("+" not in text)


def check_converted(cluster, cid, content, new):
    """The old layout is gone, and the new one complete."""
    def count():
        return sum(size > 32768 or drive.read(block) == content[-9999:]
                   for drive in cluster.drives for block, size in drive.blocks.items())

    cluster.settle()
    pass_time(DAY_S + HOUR_S)
    cluster.settle()
    until(lambda: count() == COPIES[new], "only the new layout is left")
    assert survival(cluster, cid).disks == losses(new) and read(cluster[0], "file") == content


@pytest.mark.parametrize(("disks", "old", "new", "step"), [
    ([2, 2], "2", "2+1", "begun"), ([4], "2", "2+1", "written"), ([2, 2], "2+1", "3+1", "confirmed"),
    ([4], "2", "2+1", "recorded"), ([2, 2], "2+1", "2", "begun"),
    ([2, 2, 2], "4+2", "3+2", "confirmed"), *SLOW,
], ids=str)
@pytest.mark.trouble
def test_a_crash_at_each_step(folder, disks, old, new, step):
    cluster, content = start(folder, disks), leaves(5) + random.randbytes(9999)
    cid = store(cluster[0], content, **policy(old)).cid
    cluster.settle()
    promise(cluster, cid, min(losses(old), losses(new)), int(len(disks) > 2))
    with Gate(*STEPS[step]) as gate:
        cluster[0].ask("convert", "file", **policy(new))
        gate.wait()
        converting = next(it for it in cluster if it.process is gate.process)
        audit_all(cluster)
        converting.crash()
    converting.start()
    check_converted(cluster, cid, content, new)


def test_the_stripes_stay_until_the_replicas_are_there(folder):
    cluster, content = start(folder, [0, 0, 0]), leaves(5) + random.randbytes(9999)
    promise(cluster, cid := store(cluster[0], content, parity="2+1").cid)
    cluster.settle()
    with Gate(Resync, "_fetch_all") as fetching:
        cluster[0].ask("convert", "file", replicas=2)
        fetching.wait()
        gevent.sleep(5)
        pass_time(DAY_S + HOUR_S)
        assert cluster[0].ask("status").conversions.pending
    check_converted(cluster, cid, content, "2")


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=pytest.mark.slow) for it in range(1, 8))])
@pytest.mark.trouble
def test_conversions_that_interrupt_each_other(folder, seed):
    policies, rng = ["3", "4+2", "3+2", "2+2"], random.Random(seed)
    cluster, content = start(folder, [2, 2, 2], cluster__replicas="3"), leaves(5) + rng.randbytes(9999)
    cid = store(cluster[0], content, **policy(policies[seed % 4])).cid
    cluster.settle()
    promise(cluster, cid, 2, 1)
    DELAYS.slow_worker = "conversion"
    for new in [*rng.choices(policies, k=5), "4+2"]:
        rng.choice(cluster.machines).ask("convert", "file", **policy(new))
        gevent.sleep(rng.uniform(0.5, 6))
    DELAYS.slow_worker = ""
    check_converted(cluster, cid, content, "4+2")


@pytest.mark.parametrize("asked", [0, 1, 2])
def test_a_request_wins_over_a_conversion_that_ends_at_the_same_time(folder, asked):
    def ask_again():
        cluster[asked].ask("convert", "file", replicas=3)

    cluster = start(folder, [0, 0, 0])
    store(cluster[0], leaves(2))
    cluster[0].ask("convert", "file", parity="2+1")
    before(PendingRecords, "change", ask_again)
    cluster.settle()
    assert {(pin.replicas, pin.coding) for it in cluster for pin in it.ask("pins")} == {(3, None)}


@pytest.mark.parametrize("is_lower_id", [False, True])
def test_a_removal_wins_over_a_request_to_convert_that_has_not_seen_it(folder, is_lower_id):
    """The clocks are set back after the store, so the tombstone's stamp is only just after the pin's."""
    *others, writer = cluster = start(folder, [0, 0, 0])
    converter, remover = sorted(others, key=lambda it: it.engine.cluster.id, reverse=is_lower_id)
    for machine in cluster:
        machine.host.skew_s = 30
    gevent.sleep(70)
    store(writer, leaves(1))
    for machine in cluster:
        machine.host.skew_s = 0
    gevent.sleep(10)
    before(converter.subjects.conversions, "change", lambda: remover.ask("remove", "file"))
    converter.ask("convert", "file", replicas=3)
    gevent.sleep(5)
    assert [names(it) for it in cluster] == [set()] * 3
