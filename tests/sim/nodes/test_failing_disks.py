"""Disks that still work, but damage blocks or predict their failure."""

import itertools

import pytest

from devtools.sim import threads
from devtools.sim.cluster import HOUR_S, pass_time, until
from p2pfs import errors
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.set.failing_disks import FILE, MIN_DAMAGED
from p2pfs.health.alerts import Condition
from tests.sim.nodes.blocks import flip_bit
from tests.sim.nodes.clusters import (
    await_healthy,
    await_problem,
    leaves,
    read,
    reasons,
    restart,
    start,
    store,
    store_files,
    survival,
    verdict,
)


def corrupt(machine, drive, count):
    for block in sorted(drive.blocks)[:count]:
        flip_bit(drive, block)
    machine.ask("scrub", wait=True)


def await_only_problem(machine):
    def is_alone():
        status = machine.ask("status")
        return status.audit.is_current and len([it for it in status.problems if it.verdict != "healthy"]) == 1

    until(is_alone, "it is the only problem")


@pytest.mark.parametrize("is_packed", [True, False])
def test_a_disk_that_corrupts_blocks_is_avoided_until_it_is_accepted(folder, is_packed):
    (a,) = cluster = start(folder, [3])
    store_files(a, folder, "old", 60) if is_packed else store(a, leaves(60))
    cluster.settle()
    bay, drive = next(iter(a.bays.items()))
    corrupt(a, drive, MIN_DAMAGED - 1)
    cluster.settle()
    await_healthy(a)
    corrupt(a, drive, 1)
    assert f"{bay} of {a.name} is failing: {MIN_DAMAGED} of its blocks were corrupt" in reasons(a)
    pass_time(HOUR_S)
    for path in drive.path.glob("quarantine/*"):
        path.unlink()
    a.crash()
    a.start()
    before = set(drive.blocks)
    store(a, content := leaves(20), "new")
    await_only_problem(a)
    status = a.cli("--json", "status", code=1).json
    assert status["verdict"] == "degraded" and Condition.of(status).topics
    assert set(drive.blocks) == before and read(a, "new") == content
    assert " failing " in a.cli("disk", "ls").out and "2 ok, 1 failing" in a.cli("status", code=1).out

    a.cli("disk", "accept", bay)
    restart(a)
    await_healthy(a)
    until(lambda: len(drive.blocks) > len(before) + 5, "it gets its share")
    cluster.settle()
    corrupt(a, drive, MIN_DAMAGED)
    await_problem(a, "is failing")
    a.cli("disk", "drain", "--wait", bay)
    await_healthy(a)


@pytest.mark.parametrize("options", [{"cluster__replicas": "3"}, {"cluster__parity": "2+1"}])
def test_a_failing_disk_is_used_where_redundancy_needs_it(folder, options):
    (a,) = cluster = start(folder, [3], **options)
    store(a, leaves(40))
    cluster.settle()
    drive = next(iter(a.bays.values()))
    corrupt(a, drive, MIN_DAMAGED)
    cid = store(a, leaves(8), "new").cid
    await_only_problem(a)
    assert verdict(a) == "degraded" and survival(cluster, cid).disks == (1 if "cluster__parity" in options else 2)


def test_every_member_reports_a_failing_data_dir_even_without_its_count(folder):
    a, b = cluster = start(folder, [0, 0])
    store(a, leaves(20))
    cluster.settle()
    corrupt(b, b.system, MIN_DAMAGED)
    await_problem(a, f"of {b.name} is failing")
    until((b.system.path / FILE).exists, "it is saved")
    b.crash()
    (b.system.path / FILE).write_text("damaged")
    b.start()
    await_problem(a, f"of {b.name} is failing")
    b.cli("disk", "accept", b.system.path)
    await_healthy(a, b)


def test_old_metadata_in_the_quarantine_does_not_count_as_damaged_blocks(folder):
    (a,) = start(folder, [0])
    for number, suffix in itertools.product((1, 2), ("", "-wal")):
        for name in ("catalog", "ledger"):
            (a.system.path / f"quarantine/{name}.sqlite.{number}{suffix}").touch()
    restart(a)
    await_healthy(a)


@pytest.mark.parametrize("refusing", [0, 1])
def test_gc_reports_what_a_disk_refuses_to_remove(folder, monkeypatch, refusing):
    def discard(store, block, token, real=DiskStore.discard):
        if store is a.engine.disk_manager.disks.disks[1 + refusing].store:
            raise errors.Refused("cannot remove it: Input/output error")
        return real(store, block, token)

    (a,) = cluster = start(folder, [2])
    store(a, leaves(10))
    cluster.settle()
    a.cli("rm", "file")
    monkeypatch.setattr(DiskStore, "discard", discard)
    result = a.cli("--json", "gc", "--empty-trash", code=1).json
    assert "did not remove" in result["held_up"] and (result["collected_blocks"], result["waiting_blocks"]) == (0, 11)
    assert sorted(len(it.blocks) for it in a.bays.values()) == [0, 11]
    monkeypatch.undo()
    assert a.cli("--json", "gc", "--empty-trash").json["collected_blocks"] == 11


@pytest.mark.parametrize("disks", [0, 2])
def test_a_drive_that_predicts_its_failure(folder, disks):
    def say(alarm):
        a.engine.disk_manager.disks.failing.note_alarm("data_dir", alarm)
        pass_time(HOUR_S)

    (a,) = start(folder, [disks])
    await_healthy(a)
    say("it is worn out")
    restart(a)
    await_problem(a, f"{a.system.path} of {a.name} is failing: it is worn out")
    a.cli("disk", "accept", "data_dir")
    say("it is worn out")
    await_healthy(a)
    say(""), say("it is worn out")
    await_problem(a, "is failing")


def test_the_scrub_sits_out_a_stall(folder, monkeypatch):
    def verify(store, block, into, real=DiskStore.verify):
        if block == slow:
            threads.block(7)
        return real(store, block, into)

    (a,) = cluster = start(folder, [2])
    store(a, leaves(10))
    cluster.settle()
    drive = next(iter(a.bays.values()))
    slow = max(drive.blocks, key=drive.blocks.get)
    flip_bit(drive, slow)
    monkeypatch.setattr(DiskStore, "verify", verify)
    report = a.ask("scrub", wait=True)
    assert report.is_done and report.bad_blocks == 1
