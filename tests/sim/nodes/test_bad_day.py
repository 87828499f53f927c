"""What `status` and the history tell a person when disks fail."""

import re

import gevent
import pytest

from devtools.sim.cluster import MINUTE_S, pass_time, until
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.clusters import ONE_COPY, await_healthy, kill, leaves, restart, start, stop, store, survival

CLAIMS = {"nother failure would lose data": 0, "one more disk.": 1, "the loss of any 1 ": 1, "the loss of any 2 ": 2}


def shown(machine):
    return machine.cli("status", code=None).out


def filled(folder, disks, **options):
    cluster = start(folder, disks, **options)
    cids = [store(cluster[0], content, f"file{len(content)}").cid for content in (leaves(7), leaves(12), b"small")]
    cluster.settle()
    return cluster, cids


def events(machine):
    return [(it.kind, it.text) for it in reversed(machine.subjects.events.history.events)]


def watch_claims(cluster, cids):
    """Compare each node's words with the blocks for two minutes. Return the last claims and output."""
    for pause_s in [0.1] * 80 + [5] * 24:
        for machine in cluster.running:
            if (out := shown(machine)).startswith("healthy"):  # the failure has not been noticed yet
                continue
            claimed = [count for words, count in CLAIMS.items() if words in out.partition("\n    - ")[0]]
            assert max(claimed, default=0) <= min(survival(cluster, it).disks for it in cids), out
        gevent.sleep(pause_s)
    return claimed, out


def test_a_healthy_machine_takes_five_lines(folder):
    (a,), _ = filled(folder, [4], cluster__parity="3+1")
    lines = a.cli("status").out.splitlines()
    assert lines[:3] == [
        "healthy", "  Data with parity 3+1 survives the loss of any 1 disk, but not of this machine.",
        "disks       4 ok",
    ]
    assert len(lines) == 5 and "stripes" in a.cli("status", "--verbose").out


@pytest.mark.parametrize(("disks", "options", "in_the_end"), [
    ([4], {"cluster__parity": "3+1"}, 0), ([4], {"cluster__parity": "2+2"}, 1), ([5], {"cluster__parity": "3+1"}, 1),
    ([2], {}, 0), ([3], {"cluster__replicas": "3"}, 1), ([2, 2, 2], {"cluster__parity": "2+1"}, 1),
    ([2, 2, 2], {"cluster__parity": "4+2"}, 1),
])
def test_a_dead_disk_is_one_problem_and_no_claim_is_too_good(folder, disks, options, in_the_end):
    cluster, cids = filled(folder, disks, **options)
    a = cluster[0]
    bay, drive = next(iter(a.bays.items()))
    cluster.remove_drive(a, drive)
    claimed, out = watch_claims(cluster, cids)
    assert claimed == [in_the_end], out
    cause, _safety, remedy, *effects = re.findall(r"^  (.*)", out, re.MULTILINE)
    assert cause.startswith(f"Disk {bay} ") and f"disk replace {bay} NEW`" in remedy
    assert all(it.startswith("  - ") for it in effects), out


@pytest.mark.parametrize(("options", "in_the_end"), [({}, 0), ({"cluster__replicas": "3"}, 1)])
def test_no_claim_is_too_good_after_a_node_has_died(folder, options, in_the_end):
    cluster, cids = filled(folder, [0, 0, 0, 0], **options)
    kill(cluster, cluster[3])
    cluster.drives.remove(cluster[3].system)
    claimed, out = watch_claims(cluster, cids)
    assert claimed == [in_the_end] and out.splitlines()[1] == "  d is dead.", out


def test_nothing_is_to_be_given_up_while_data_is_out_of_reach(folder):
    cluster, _ = filled(folder, [2, 2, 2], cluster__parity="2+1")
    a, _, c = cluster
    kill(cluster, c)
    a.pull(next(iter(a.bays.values())))
    gevent.sleep(90)
    out = shown(a)
    assert "Some data cannot be read" in out and "disk replace" not in out and "forget it" not in out, out


def test_data_is_not_called_readable_while_the_buckets_are_closed(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], cluster__replicas="3")
    put(a, "key", leaves(3))
    cluster.settle()
    kill(cluster, b, c)
    gevent.sleep(60)
    assert a.s3("GET", "/bkt/key").status == 503 and "\n  Another failure would lose data." in shown(a)


def test_the_history_calls_no_loss_over_or_verified(folder):
    (a,), _ = filled(folder, [2], **ONE_COPY)
    for drive in list(a.bays.values()):
        a.pull(drive)
        gevent.sleep(90)
        a.cli("scrub", "--wait", code=None)
    texts = [text for _, text in events(a)]
    assert any("on no available disk" in it for it in texts) and any("on the disks that work" in it for it in texts)
    assert not any(it.startswith(("over", "verified all")) for it in texts), texts


def test_disks_that_are_not_mounted_lose_nothing_and_get_no_destructive_advice(folder):
    (a,), _ = filled(folder, [4], cluster__parity="3+1")
    stop(a)
    for drive in (drives := list(a.bays.values())):
        a.pull(drive)
    a.start()
    for _ in range(10):
        gevent.sleep(20)
        out = shown(a)
        assert out.splitlines()[1] == "  None of the 4 disks is mounted." and len(out.splitlines()) <= 7, out
        assert not re.search(r"\b(lost|forget|rm|replace|again|recover|baf\w+)\b", out), out
    doctor = a.cli("doctor", code=1).out
    assert doctor.count("\n! ") == 2 and "at-risk: None of the 4 disks" in doctor, doctor
    for drive in drives:
        a.insert(drive)
    await_healthy(a)


def test_the_history_has_a_failure_its_repair_and_a_scrub_also_after_a_restart(folder):
    cluster, _ = filled(folder, [4], cluster__parity="3+1")
    (a,), (bay, drive) = cluster, next(iter(cluster[0].bays.items()))
    assert not events(a)
    a.pull(drive)
    until(lambda: len(events(a)) == 2, "the failure is recorded")
    gevent.sleep(2 * MINUTE_S)
    a.insert(drive)
    await_healthy(a)
    gevent.sleep(10)
    a.ask("scrub", wait=True)
    pass_time(2 * MINUTE_S)
    recorded = events(a)
    assert [kind for kind, _ in recorded] == ["failure", "repair", "failure", "repair", "scrub"], recorded
    failure, _, over, restored, scrub = (text for _, text in recorded)
    assert f"{bay} of a is missing" in failure and over.startswith("over after 2 m") and "nothing is left" in restored
    assert scrub.endswith("none was corrupt")
    restart(a)
    await_healthy(a)
    pass_time(2 * MINUTE_S)
    assert events(a) == recorded


def without_disks(folder, count):
    """Return a machine at 3+1 that has run for a while without some of its disks, and those."""
    (a,), _ = filled(folder, [4], cluster__parity="3+1")
    stop(a)
    for drive in (drives := list(a.bays.values())[-count:]):
        a.pull(drive)
    a.start()
    gevent.sleep(3 * MINUTE_S)
    return a, drives


@pytest.mark.parametrize("count", [2, 3])
def test_disks_that_are_mounted_late_get_no_advice_to_give_anything_up(folder, count):
    a, drives = without_disks(folder, count)
    out = shown(a) + a.cli("doctor", code=1).out
    assert "mount it again, as with `mount -a`" in out and "data is lost" not in out, out
    for drive in drives:
        a.insert(drive)
    for _ in range(200):
        if "4 ok" in (out := shown(a)):
            assert not re.search(r"\b(lost|forget|rm|files again)\b", out), out
        gevent.sleep(0.02)
    assert "4 ok" in out
    await_healthy(a)


def test_a_loss_is_reported_again_once_a_returned_disk_has_been_tried(folder):
    a, _ = without_disks(folder, 3)
    a.pull(drive := next(iter(a.bays.values())))
    gevent.sleep(30)
    a.insert(drive)
    gevent.sleep(30)
    assert a.engine.audit.passes.gaps and shown(a).startswith("lost")
