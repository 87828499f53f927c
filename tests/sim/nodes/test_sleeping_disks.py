"""With `[storage] wake_at`, an idle node touches its disks once a day, and waits for them to spin up."""

import os
import sys
import time

import gevent
import pytest

from devtools.sim import threads
from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.drives import DRIVES
from devtools.sim.loop import LOOP, in_background
from p2pfs.cluster.members_file import load_members
from p2pfs.disks.blocks.disk_store import DiskStore
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    await_disk,
    await_healthy,
    kill,
    leaves,
    pass_out_after,
    read,
    start,
    stop,
    store,
    stored,
    verdict,
    watch_log,
)
from tests.sim.nodes.large_store import large_store

WAKE_AT_S = 3 * HOUR_S


class Touches(list):
    """The calls on the disks of some machines, also those that the kernel would answer from memory.

    Only a `stat` of a disk's directory does not count: the node has that open, so it never leaves the kernel's cache.
    """

    def __init__(self, *machines):
        self._roots = tuple(str(bay) for it in machines for bay in it.bays)
        sys.addaudithook(lambda event, args: event in ("open", "os.listdir", "os.scandir") and self._note(args[0]))
        stat, noting = os.stat, self._noting(os.stat)
        os.stat = lambda path, **options: (stat if str(path) in self._roots else noting)(path, **options)
        for name in ("statvfs", "fstatvfs", "fsync", "fdatasync"):
            setattr(os, name, self._noting(getattr(os, name)))

    def _noting(self, call):
        return lambda path, **options: self._note(path) or call(path, **options)

    def _note(self, path):
        path = f"/proc/self/fd/{path}" if isinstance(path, int) else str(path)
        if (os.path.realpath(path) if path.startswith("/proc/self/fd/") else path).startswith(self._roots):
            self.append(path)


def sleepy(folder, disks=(4,), **options):
    """Return a cluster with an object, a small and a large pin, and the content of that. Its disks are resting."""
    os.environ["TZ"] = "UTC"
    time.tzset()
    cluster = start(folder, disks, **{"cluster__parity": "3+1", "storage__wake_at": "03:00", **options})
    cluster.create_bucket("bucket")
    until(lambda: cluster[0].s3("PUT", "/bucket/key", leaves(3)).status == 200, "it takes objects")
    store(cluster[0], b"small", "small")
    store(cluster[0], content := leaves(12))
    cluster.settle()
    pass_window()
    return cluster, content


def pass_window():
    pass_time((WAKE_AT_S - time.time()) % DAY_S)
    for _ in range(6):
        pass_time(MINUTE_S)
    gevent.sleep(35)


def test_an_idle_node_touches_no_disk_between_two_windows(folder):
    cluster, _ = sleepy(folder)
    store(cluster[0], b"leaves a gap in a pack", "removed")
    cluster[0].cli("rm", "removed")
    cluster[0].call(cluster[0].engine.catalog.check)  # the simulation dates the journal at its first sync
    gevent.sleep(60)
    touches = Touches(*cluster)
    for _ in range(3):
        for _ in range(10):
            pass_time(2.35 * HOUR_S)
        for command in ("status", "df", "doctor"):
            cluster[0].cli(command, code=None)
        cluster[0].ask("metrics")
        assert verdict(cluster[0]) == "healthy" and not touches
        pass_window()
        assert touches
        touches.clear()


def test_members_do_not_keep_each_other_awake(folder):
    cluster, _ = sleepy(folder, (2, 2, 2))
    gevent.sleep(70)  # a jump of the clock ends with an election, which changes the ledger
    touches = Touches(*cluster)
    gevent.sleep(70)
    assert verdict(cluster[0]) == "healthy" and not touches


def test_a_member_that_is_off_keeps_no_disk_awake_once_it_is_replaced(folder):
    cluster, _ = sleepy(folder, (2, 2, 2), cluster__parity="off")
    a, b, c = cluster
    kill(cluster, c)
    pass_out_after()
    gevent.sleep(120)
    touches = Touches(a, b)
    gevent.sleep(70)
    assert not touches
    saved = next(it for it in load_members(a.system.path) if it.name == c.name)
    assert saved.dead_s >= a.engine.cluster.out_after(saved)


def test_the_scrub_and_the_collection_keep_up_in_the_windows(folder):
    cluster, _ = sleepy(folder, storage__scrub_period="7d")
    (a,), before = cluster, stored(cluster)
    store(a, leaves(3), "removed")
    a.cli("rm", "removed")
    drive, block = next((it, block) for it in a.drives for block in before if it.blocks.get(block) == LEAF_BYTES)
    intact = drive.read(block)
    drive.copy_of(block).overwrite(bytes(LEAF_BYTES))
    for _ in range(8):
        pass_window()
        assert a.ask("status").scrub.oldest_s < 6 * DAY_S
    assert a.ask("status").scrub.blocks > len(before) and stored(cluster) == before and drive.read(block) == intact


def test_changed_metadata_is_copied_at_once(folder):
    (a,), _ = sleepy(folder)
    a.ask("create_bucket", "at-noon")
    gevent.sleep(2)
    assert sum(b"at-noon" in it.read_bytes() for bay in a.bays for it in bay.glob("metadata/ledger*")) == 3


def spin_down(machine, seconds=30):
    """Have the next read or sync of each disk take this long, and all others wait for it."""
    def spin_up(drive):
        if drive in asleep:
            asleep.remove(drive)
            drive.hangs_until = LOOP.time + seconds
        if drive is not None and drive.hangs_until > LOOP.time:
            threads.block(drive.hangs_until - LOOP.time)

    asleep, read_block, sync = set(machine.bays.values()), DiskStore._read, os.fsync
    DiskStore._read = lambda self, *args: spin_up(DRIVES.find(self._data_dir)) or read_block(self, *args)
    os.fsync = os.fdatasync = lambda fd: spin_up(DRIVES.find(os.readlink(f"/proc/self/fd/{fd}"))) or sync(fd)


@pytest.mark.parametrize("cause", ["read", "write", "window"])
def test_disks_spin_up_together_and_do_not_count_as_stalled(folder, cause):
    (a,), content = sleepy(folder)
    pass_time(HOUR_S)
    spin_down(a)
    lines, begin = watch_log(a), LOOP.time
    if cause == "window":
        pass_time((WAKE_AT_S - time.time()) % DAY_S)
    else:
        assert read(a, "file") == content if cause == "read" else store(a, leaves(3), "new").cid
        assert 30 <= LOOP.time - begin < 35
    gevent.sleep(60)
    assert verdict(a) == "healthy" and not [it for it in lines if "stalled" in it or it.startswith("warning")]


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_the_gateway_waits_for_the_disks(folder, method):
    (a,), _ = sleepy(folder)
    pass_time(HOUR_S)
    spin_down(a, 28)  # the client waits for 30 s
    begin = LOOP.time
    assert a.s3(method, "/bucket/key", leaves(3 * (method == "PUT"))).status == 200 and LOOP.time >= begin + 28


def test_a_disk_that_does_not_wake_up_is_stalled_until_it_answers(folder):
    (a,), content = sleepy(folder)
    pass_time(HOUR_S)
    bay, drive = next(iter(a.bays.items()))
    drive.hangs_until = LOOP.time + 20 * MINUTE_S
    reading = in_background(lambda: read(a, "file"))
    gevent.sleep(42)
    assert reading() == content
    for _ in range(3):  # a later use gives it no more time
        assert {it.path for it in a.ask("disks", cluster=False) if it.state == "stalled"} == {str(bay)}
        pass_time(5 * MINUTE_S)
        assert read(a, "file") == content and verdict(a) != "healthy"
    pass_time(10 * MINUTE_S)
    await_disk(a, bay, "ok")


def test_a_pulled_disk_and_its_return_are_noticed_at_once(folder):
    (a,), _ = sleepy(folder)
    pass_time(HOUR_S)
    bay, drive = next(iter(a.bays.items()))
    a.pull(drive)
    await_disk(a, bay, "missing")
    assert verdict(a) != "healthy"
    pass_window()
    pass_time(HOUR_S)
    assert not list(bay.iterdir())
    a.insert(drive)
    await_disk(a, bay, "ok")


def test_a_machine_that_is_turned_off_every_night_collects_its_garbage(folder):
    cluster, _ = sleepy(folder)
    (a,), before, sync = cluster, stored(cluster), (os.fsync, os.fdatasync, DiskStore._read)
    store(a, content := leaves(3), "removed")
    store(a, content, "renewed")
    a.cli("rm", "removed", "renewed")
    for _ in range(4):
        pass_time(HOUR_S)
        pass_time(12 * HOUR_S)
        gevent.sleep(40)
        spin_down(a, 16)
        stop(a)
        os.fsync, os.fdatasync, DiskStore._read = sync
        pass_time(9 * HOUR_S)
        a.start()
        await_healthy(a)
    assert stored(cluster) == before


def test_garbage_is_collected_although_a_member_is_off_in_every_window(folder):
    os.environ["TZ"] = "UTC"
    time.tzset()
    cluster, _ = large_store(folder, [2, 2, 2], storage__wake_at="03:00", storage__gc_grace="2d")
    (a, _, c), before = cluster, stored(cluster)
    store(a, leaves(6), "removed")
    cluster.settle()
    a.cli("rm", "removed")
    for _ in range(5):
        pass_time((WAKE_AT_S - MINUTE_S - time.time()) % DAY_S)
        kill(cluster, c)
        pass_window()
        c.start()
        gevent.sleep(20)
        for _ in range(2):
            pass_time(7 * HOUR_S)
    assert not {it for drive in a.drives for it in drive.blocks} - before


def test_a_reload_turns_it_off(folder):
    (a,), _ = sleepy(folder)
    a.options["storage.wake_at"] = ""
    a.reload()
    pass_time(HOUR_S)
    touches = Touches(a)
    gevent.sleep(5)
    assert touches


def test_a_shutdown_does_not_wait_for_slow_disks_and_loses_nothing(folder):
    (a,), content = sleepy(folder)
    pass_time(HOUR_S)
    spin_down(a)
    begin = LOOP.time
    stop(a)
    assert LOOP.time - begin < 25
    a.start()
    await_healthy(a)
    assert read(a, "file") == content
