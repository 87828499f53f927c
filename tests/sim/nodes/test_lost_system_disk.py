"""What a single machine has acknowledged survives the loss of its system disk, at any moment."""

import errno
import shutil

import gevent
import pytest

from devtools.sim.cluster import until
from devtools.sim.gate import Gate
from devtools.sim.loop import LOOP, in_background
from p2pfs.disks.set.mounted_disk import HUNG_S, Disk
from p2pfs.disks.set.registry import ACTIVE
from p2pfs.ledger.storage.ledger_journal import LedgerJournal
from p2pfs.metadata_copy import copier
from p2pfs.metadata_copy.disk_copy import FOLDER, MetadataCopy
from p2pfs.metadata_copy.restore import find_copies, stored_settings
from tests.sim.nodes.buckets import get, put, with_bucket
from tests.sim.nodes.clusters import ONE_COPY, await_healthy, await_problem, pin, pins, start, stop, verdict
from tests.sim.nodes.data_dirs import await_copies, recover, restore_as_told
from tests.sim.nodes.versions import read_offline


def lose_system_disk(machine):
    machine.crash()
    machine.system.wipe()
    machine.node_command("restore", "-c", "FILE")
    machine.start()
    machine.node_command("accept", "--yes", f"--node={machine.control}")


def stop_copying(monkeypatch):
    """Have only the tails reach the disks, as they do in the moments before the next update."""
    monkeypatch.setattr(MetadataCopy, "update", lambda *_: None)


def write_some(machine):
    put(machine, "new", b"new")
    put(machine, "overwritten", b"after")
    assert machine.s3("DELETE", "/bkt/deleted").status == 204
    pin(machine, "new")
    machine.cli("rm", "removed")


def assert_has_writes(machine):
    assert [get(machine, it) for it in ("new", "overwritten", "deleted")] == [b"new", b"after", 404]
    assert pins(machine) == {"new"}


def filled(folder, disks, **options):
    (machine,) = with_bucket(folder, [disks], **options)
    put(machine, "overwritten", b"before")
    put(machine, "deleted")
    pin(machine, "removed")
    gevent.sleep(3)
    return machine


def test_the_first_writes_of_a_new_node(folder):
    (a,) = cluster = start(folder, [2])
    cluster.create_bucket("bkt")
    put(a, "key")
    pin(a, "file")
    lose_system_disk(a)
    assert get(a, "key") == b"content" and pins(a) == {"file"}


@pytest.mark.parametrize(("options", "losses"), [
    ({"cluster__replicas": "2"}, 1), ({"cluster__replicas": "4"}, 3), ({"cluster__parity": "2+2"}, 2),
])
def test_records_survive_as_many_data_disks_as_blocks_do(folder, monkeypatch, options, losses):
    a = filled(folder, 5, **options)
    with monkeypatch.context() as patch:
        stop_copying(patch)
        write_some(a)
        a.crash()
    with_tails = [bay for bay in a.bays if any(b"deleted" in it.read_bytes() for it in bay.glob(f"{FOLDER}/tail.*"))]
    assert len(with_tails) == losses + 1
    for bay in with_tails[:losses]:
        shutil.rmtree(bay / FOLDER)
    a.system.wipe()
    recover(folder / "log", "s3://bkt", folder / "out", *a.bays)
    assert {it.name: it.read_bytes() for it in (folder / "out").iterdir()} == {"new": b"new", "overwritten": b"after"}
    a.node_command("restore", f"--data={a.system.path}", *a.bays)
    a.start()
    assert_has_writes(a)  # the ledger is whole, or the buckets would be closed


def test_a_backup_of_data_dir_that_lacks_only_the_tail_is_noticed(folder, monkeypatch):
    a = filled(folder, 2)
    put_back = a.system.back_up()
    with monkeypatch.context() as patch:
        stop_copying(patch)
        write_some(a)
        a.crash()
    put_back()
    restore_as_told(a)
    assert_has_writes(a)


def test_a_run_that_wrote_only_to_the_tails_is_not_taken_for_a_backup(folder, monkeypatch):
    a = filled(folder, 2)
    stop(a)
    with monkeypatch.context() as patch:
        stop_copying(patch)
        a.start()
        write_some(a)
        a.crash()
    a.start()
    assert_has_writes(a)


def test_writes_do_not_wait_for_a_long_update_of_the_copy(folder):
    a = filled(folder, 2)
    with Gate(MetadataCopy, "_copy_files") as copying:
        put(a, "first")
        copying.wait()
        write_some(a)
        a.crash()
    lose_system_disk(a)
    assert_has_writes(a)


def test_a_journal_that_is_behind_does_not_displace_the_tail(folder, monkeypatch):
    a = filled(folder, 2)
    with monkeypatch.context() as patch:
        patch.setattr(LedgerJournal, "needs_rewrite", False)
        a.call(a.engine.raft_node.ledger.journal.mark_behind)
        write_some(a)
        for number in range(3):
            gevent.sleep(2)
            pin(a, f"later{number}")
            a.cli("rm", f"later{number}")
        a.crash()
    lose_system_disk(a)
    assert_has_writes(a)


def test_a_member_that_is_alone_with_a_pin(folder, monkeypatch):
    a, b = start(folder, [2, 0], cluster__write_quorum="1")
    await_copies(a)
    b.crash()
    with monkeypatch.context() as patch:
        stop_copying(patch)
        pin(a, "file")
        a.crash()
    a.system.wipe()
    a.node_command("restore", "-c", "FILE")
    a.start()
    assert read_offline(a, "file") == b"file" * 1000  # b alone may have taken a store


def test_concurrent_writes_share_a_sync(folder):
    a = filled(folder, 2)
    gevent.joinall([gevent.spawn(put, a, f"many{number}") for number in range(40)], raise_error=True)
    assert 0 < a.engine.raft_node.tail.syncs - 5 < 20


def test_status_says_when_too_few_disks_take_the_records(folder):
    a = filled(folder, 2, cluster__replicas="2")
    shutil.rmtree(spoiled := next(iter(a.bays)) / FOLDER)
    spoiled.touch()
    write_some(a)
    await_problem(a, "can copy its metadata to only 1 of the 2 disks")
    spoiled.unlink()
    await_healthy(a)
    until(lambda: list(spoiled.glob("manifest.*")), "it has a copy again")


# --- disks in trouble --------------------------------------------------------------------------------

def test_disks_that_are_too_full_for_an_update_still_take_the_tail(folder, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    a = filled(folder, 2)
    with monkeypatch.context() as patch:
        patch.setattr(MetadataCopy, "update", fail)
        put(a, "first")
        await_problem(a, "cannot copy its metadata")
        write_some(a)
        a.crash()
    lose_system_disk(a)
    assert_has_writes(a)


def test_a_write_waits_for_disks_that_are_being_opened(folder, monkeypatch):
    a = filled(folder, 2)
    stop(a)
    with Gate(Disk, "_open"):
        a.start()
        removal = in_background(lambda: a.cli("rm", "removed"))
        gevent.sleep(10)
        stop_copying(monkeypatch)
    removal()
    lose_system_disk(a)
    assert pins(a) == set()


def test_a_disk_that_hangs_for_good_counts_as_failed(folder):
    a = filled(folder, 1, **ONE_COPY)
    next(iter(a.bays.values())).hangs_until = LOOP.time + 3600
    a.cli("rm", "removed", code=None)
    gevent.sleep(2 * HUNG_S)
    assert a.s3("DELETE", "/bkt/deleted").status == 204 and verdict(a) != "healthy"


def test_a_long_first_copy_delays_no_write_and_is_reported(folder, monkeypatch):
    a = filled(folder, 0)
    monkeypatch.setattr(copier, "LARGE_BYTES", 0)
    with Gate(MetadataCopy, "_copy_files") as copying:
        a.add_drive()
        a.add_drive()
        a.reload()
        copying.wait()
        assert a.s3("DELETE", "/bkt/deleted").status == 204
        await_problem(a, "is still copying its metadata")
    await_healthy(a)


@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_second_loss_right_after_a_restore(folder, monkeypatch, is_accepted):
    a = filled(folder, 2)
    with monkeypatch.context() as patch:
        stop_copying(patch)
        put(a, "early")
        for step in range(2):
            a.crash()
            a.system.wipe()
            a.node_command("restore", f"--data={a.system.path}", *a.bays)
            a.start()
            if is_accepted:
                a.node_command("accept", "--yes", f"--node={a.control}")
            if not step:
                write_some(a)
    assert_has_writes(a)
    assert get(a, "early") == b"content"


def test_a_cluster_that_has_just_shrunk_to_one(folder, monkeypatch):
    a, b = with_bucket(folder, [2, 0], **ONE_COPY)
    await_copies(a)
    put(a, "shared")
    b.cli("drain")
    until(lambda: len(a.engine.raft_node.applied.voters) == 1, "it is the only voter")
    gevent.sleep(2)
    with monkeypatch.context() as patch:
        stop_copying(patch)
        put(a, "alone")
        a.crash()
    b.crash()
    a.system.wipe()
    recover(folder / "log", "s3://bkt", folder / "out", *a.bays)
    assert {it.name for it in (folder / "out").iterdir()} == {"shared", "alone"}


def test_a_clock_that_is_set_back(folder, monkeypatch):
    a = filled(folder, 2)
    stop(a)
    monkeypatch.setattr(copier.time, "time_ns", lambda real=copier.time.time_ns: real() - 10**15)
    a.start()
    with monkeypatch.context() as patch:
        stop_copying(patch)
        write_some(a)
        a.crash()
    lose_system_disk(a)
    assert_has_writes(a)


# --- what is in neither journal ----------------------------------------------------------------------

def test_a_revocation(folder):
    a = filled(folder, 2)
    a.cli("forget", "--revoke", id := "a" * len(a.engine.cluster.id))
    lose_system_disk(a)
    assert id in a.engine.cluster.membership.revoked


def test_a_forgotten_member(folder):
    a, b = start(folder, [2, 0])
    await_copies(a)
    b.crash()
    until(lambda: a.engine.cluster.dead_members(), "it is dead")
    gevent.sleep(10)
    a.cli("forget", b.name)
    a.crash()
    a.system.wipe()
    a.node_command("restore", "-c", "FILE")
    a.start()
    assert a.engine.cluster.size == 1


def test_a_drain(folder):
    a = filled(folder, 3)
    a.ask("drain_disk", str(next(iter(a.bays))))
    lose_system_disk(a)
    assert [it.mode == ACTIVE for it in a.engine.disk_manager.disks.registry.records.values()].count(False) == 1


def test_a_new_disk(folder):
    a = filled(folder, 2)
    a.add_drive()
    a.ask("reload_disks")
    a.crash()
    copies = find_copies(list(map(str, a.bays)), "", 10)
    assert all(str(bay) in stored_settings(copies)["storage.disks"] for bay in a.bays)
