"""Which directories become disks, and what happens when a disk, its marker, its index or the list is lost or old."""

import errno
import os
import shutil
import threading
import time

import pytest

from devtools.harness.cluster import wait_until
from p2pfs import errors
from p2pfs.disks import datadir
from p2pfs.disks.blocks.crash_recovery import Recovery
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.io_jobs import read_small
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.packs.pack_check import Checked
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.disks.set import mounted_disk, registry
from p2pfs.disks.set.disk_queue import DiskQueue
from p2pfs.disks.set.registry import LIST_FILE, MARKER_FILES
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


def reasons(machine):
    return " ".join(row.reason for row in machine.disks.statuses())


def test_nothing_is_written_under_an_empty_mount_point(start):
    machine = start(2)
    blocks = machine.put(8)
    aside = machine.pull(machine.paths[0])
    blocks |= machine.put(8, first=8)
    machine.reload()
    machine = start(2)
    assert machine.states() == ["missing", "ok"]
    assert os.listdir(machine.paths[0]) == []
    aside.rename(machine.paths[0])
    machine.check()
    machine.assert_readable(blocks)


@pytest.mark.parametrize("is_others", [True, False])
def test_a_disk_of_another_user_names_the_chown_command(start, monkeypatch, is_others):
    def deny(path):
        raise PermissionError(errno.EACCES, "Permission denied")

    machine = start(1)
    blocks, aside = machine.put(4), machine.pull(path := machine.paths[0])
    machine.check()
    with monkeypatch.context() as patch:  # root could read it, and others cannot give it away
        patch.setattr(registry, "read_marker", deny)
        patch.setattr(os, "geteuid", lambda: 54321 if is_others else os.getuid())
        aside.rename(path)
        machine.check()
        is_named = f"`chown -R 54321:{os.getegid()} {path}`" in reasons(machine)
        assert reasons(machine).startswith("owned by user ") == is_named == is_others
    machine.check()
    machine.assert_readable(blocks)


def test_an_unmount_during_a_check_leaves_no_marker_under_the_mount_point(start, monkeypatch):
    machine = start(2)
    store = machine.disk(machine.paths[0]).store
    monkeypatch.setattr(store, "fault", lambda: machine.pull(machine.paths[0]) and "")
    machine.check()
    assert os.listdir(machine.paths[0]) == []
    assert machine.states() == ["missing", "ok"]


def test_lookups_before_an_unmount_is_noticed_leave_the_index_alone(start):
    machine = start(1)
    blocks = machine.put(4)
    machine.pull(machine.paths[0])
    assert not any(machine.store.has(block) for block in blocks)
    assert machine.disk(machine.paths[0]).store.index.totals()[0] == 4


def test_a_batch_of_absent_blocks_takes_a_few_queries_for_each_disk(start):
    machine, queries = start(3, copies=2), []
    machine.put(64)
    for path in machine.paths:
        machine.disk(path).store.index._db.set_trace_callback(queries.append)
    absent = [multihash(SHA2_256, b"%d" % it) for it in range(128)]
    assert {type(it) for it in read_small(machine.store, absent, memoryview(bytearray(2**21)))} == {errors.NotFound}
    assert len(queries) < 30


def test_disks_may_swap_their_paths(start):
    machine = start(2)
    blocks, (first, second) = machine.put(8), machine.paths
    aside = machine.pull(first)
    second.rename(first)
    aside.rename(second)
    machine.check()
    assert machine.states() == ["ok", "ok"]
    machine.assert_readable(blocks)
    assert machine.rebalance(blocks) == 0


def test_two_paths_to_one_directory_make_one_disk(start, tmp_path):
    (tmp_path / "disk0").mkdir()
    (tmp_path / "disk1").symlink_to("disk0")
    machine = start(2)
    assert sorted(machine.states()) == ["ok", "unused"]
    assert len(machine.disks.registry.records) == 1


def test_data_dir_is_recognized_through_a_symbolic_link(start, tmp_path):
    machine = start(0)
    (tmp_path / "link").symlink_to(machine.data_dir)
    machine.paths = [tmp_path / "link"]
    machine.reload()
    assert not machine.disks.is_used


@pytest.mark.parametrize(("inner", "state"), [("disk0/temp", "unused"), ("data/index", "unused"), ("disk0/more", "ok")])
def test_a_disk_may_be_nested_but_not_among_the_files_of_a_store(start, tmp_path, inner, state):
    machine = start(1)
    (tmp_path / inner).mkdir(exist_ok=True)
    machine.paths.append(tmp_path / inner)
    machine.reload()
    assert sorted(machine.states()) == ["ok", state]


def test_a_copy_of_a_disk_never_wins_over_the_disk(start):
    machine = start(1)
    shutil.copytree(machine.paths[0], machine.paths[0].with_name("disk1"))
    blocks = machine.put(4)
    machine = start(2)
    assert machine.states() == ["ok", "unused"]
    machine.assert_readable(blocks)


def test_a_new_identity_keeps_the_disks_but_another_node_does_not_get_them(start):
    blocks = start(1).put(4)
    machine = start(1, node="renamed")
    machine.assert_readable(blocks)
    machine.store.close()
    shutil.rmtree(machine.data_dir)
    assert "belongs to the node renamed" in reasons(start(1, node="other"))


def test_a_disk_can_be_mounted_where_a_plain_directory_was_used_but_not_the_reverse(start, monkeypatch):
    machine = start(2)
    path, outer = machine.paths[0], registry.mount_point(str(machine.paths[0]))
    for mounted_at, state in ((str(path), "ok"), (outer, "unused")):
        machine.pull(path)
        machine.check()
        machine.disks.forget(str(path))
        monkeypatch.setattr(registry, "mount_point", lambda _, mounted_at=mounted_at: mounted_at)
        machine.reload()
        assert machine.states() == [state, "ok"]


@pytest.mark.trouble
@pytest.mark.parametrize("damage", ["old", *(pytest.param(it, marks=pytest.mark.slow) for it in ("lost", "garbled"))])
@pytest.mark.parametrize("pattern", [f"data/{LIST_FILE}", "data/index/*", "disk0/disk.json", "disk0/disk.copy"])
def test_damaged_metadata_loses_no_block_and_no_disk(start, tmp_path, pattern, damage):
    machine = start(1)
    blocks = machine.put(4)
    machine.store.close()
    old = {path: path.read_bytes() for path in tmp_path.glob(pattern)}
    machine = start(3)
    blocks |= machine.put(12, first=4)
    machine.check()
    machine.store.close()
    for path, data in old.items():
        path.unlink() if damage == "lost" else path.write_bytes(data if damage == "old" else data[::-1])
    aside = machine.pull(machine.paths[2])
    machine = start(3)
    assert machine.states() == ["ok", "ok", "missing"]
    aside.rename(machine.paths[2])
    machine.check()
    machine.assert_readable(blocks)


def test_a_disk_without_markers_can_be_adopted_again_with_its_blocks(start):
    machine = start(1)
    blocks = machine.put(4)
    machine.store.close()
    for name in MARKER_FILES:
        (machine.paths[0] / name).unlink()
    machine = start(1)
    assert "forget the disk and reload" in reasons(machine)
    machine.disks.forget(str(machine.paths[0]))
    machine.reload()
    machine.assert_readable(blocks)


def test_an_open_disk_recovers_from_the_removal_of_its_blocks(start):
    machine = start(1)
    machine.put(2)
    shutil.rmtree(machine.paths[0] / "blocks")
    machine.check()
    machine.assert_readable(machine.put(2, first=2))


def test_a_shortage_of_descriptors_is_not_a_failed_disk(start, monkeypatch):
    def fail(path, max_bytes):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    machine = start(1)
    monkeypatch.setattr(datadir, "read_file", fail)
    machine.check()
    assert machine.states() == ["ok"]


def test_limits_hold_from_the_moment_a_disk_opens(start):
    machine = start(1, reserve_free=1 << 60)
    disk, aside = machine.disk(machine.paths[0]), machine.pull(machine.paths[0])
    machine.check()
    aside.rename(machine.paths[0])
    disk.check().result()
    assert disk.store.free_bytes() == 0


def test_a_stalled_disk_can_be_removed_and_added_again(start):
    machine = start(2)
    blocks, (path, other) = machine.put(8), machine.paths
    disk, resume = machine.disk(path), threading.Event()
    disk.submit(lambda store: resume.wait(60))
    disk.queue.timeout_s = 0.01
    wait_until(lambda: disk.stalled_s, 30, "the disk stalls")
    for machine.paths in ([other], [path, other]):
        machine.reload()
    assert "in use" in reasons(machine)
    resume.set()
    wait_until(lambda: machine.disks.check() or machine.states() == ["ok", "ok"], 30, "the disk is open again")
    machine.assert_readable(blocks)


def test_a_disk_that_is_removed_while_it_opens_is_closed(start, monkeypatch):
    machine = start(2)
    path, other = machine.paths
    disk, aside = machine.disk(path), machine.pull(path)
    machine.check()
    aside.rename(path)
    opening, resume, init = threading.Event(), threading.Event(), DiskStore.__init__

    def slow_init(*args, **kwargs):
        opening.set()
        resume.wait(60)
        init(*args, **kwargs)

    monkeypatch.setattr(DiskStore, "__init__", slow_init)
    disk.check()
    assert opening.wait(60)
    closing = disk.close()
    resume.set()
    closing.result()
    assert disk.is_closed
    for machine.paths in ([other], [path, other]):
        machine.reload()
    assert machine.states() == ["ok", "ok"]


def test_a_disk_that_hangs_at_the_start_holds_up_no_other(start, monkeypatch):
    path = start(2).paths[0]
    resume, read_marker = threading.Event(), registry.read_marker
    monkeypatch.setattr(registry, "read_marker", lambda it: (it != str(path) or resume.wait(60)) and read_marker(it))
    try:
        machine = start(2, timeout_s=0.2)
        wait_until(lambda: machine.disks.check() or machine.states() == ["stalled", "ok"], 30, "one disk is open")
        assert not any(disk.is_starting for disk in machine.disks.disks)
    finally:
        resume.set()
    wait_until(lambda: machine.disks.check() or machine.states() == ["ok", "ok"], 30, "both disks are open")


@pytest.fixture
def slow_index(monkeypatch):
    """Once `is_slow` is set, indexing goes on until it is cleared. It gets nowhere while `hangs` is set."""
    def rebuild_slowly(packs):
        while is_slow.is_set():
            time.sleep(0.02)
            if not hangs.is_set():
                yield Checked(0, {}, {})
        yield from rebuild(packs)

    is_slow, hangs, rebuild = threading.Event(), threading.Event(), PackStore.rebuild_index
    monkeypatch.setattr(PackStore, "rebuild_index", rebuild_slowly)
    yield is_slow, hangs
    is_slow.clear()


@pytest.mark.parametrize("when", ["opening", "open", "data_dir"])
def test_a_disk_that_is_being_indexed_is_told_from_one_that_hangs(start, slow_index, monkeypatch, when):
    def await_state(state, reason):
        def is_reached():
            machine.disks.check()
            return disk.stalled_s and any(it.state == state and reason in it.reason for it in machine.disks.statuses())

        wait_until(is_reached, 30, state)

    machine, (is_slow, hangs) = start(1), slow_index
    disk = machine.disks.data_dir if when == "data_dir" else machine.disk(machine.paths[0])
    machine.disks.data_dir.is_listed = when == "data_dir"
    monkeypatch.setattr(mounted_disk, "HUNG_S", 0.5)
    is_slow.set()
    if when == "opening":
        aside = machine.pull(machine.paths[0])
        machine.check()
        aside.rename(machine.paths[0])
    else:
        disk.queue.timeout_s = 0.2
        disk.store.index.drops += 1
        disk.submit(lambda store: store.packs.await_index())
    await_state("starting", "indexed")
    hangs.set()
    await_state("stalled", "not responded")
    is_slow.clear()
    wait_until(lambda: machine.disks.check() or set(machine.states()) == {"ok"}, 30, "it works")


def test_a_disk_has_time_to_open_after_a_long_indexing(start, slow_index, monkeypatch):
    machine, (is_slow, _), states, run = start(1), slow_index, [], Recovery.run
    disk, aside = machine.disk(machine.paths[0]), machine.pull(machine.paths[0])
    machine.check()
    monkeypatch.setattr(Recovery, "run", lambda it, **options: states.extend(machine.states()) or run(it, **options))
    is_slow.set()
    aside.rename(machine.paths[0])
    wait_until(lambda: machine.disks.check() or disk.is_indexing, 30, "it is being indexed")
    disk._opening_since -= mounted_disk.HUNG_S
    is_slow.clear()
    wait_until(lambda: machine.disks.check() or machine.states() == ["ok"], 30, "it works")
    assert states == ["starting"]


def test_indexing_does_not_hide_a_fault(start, slow_index, monkeypatch):
    machine, (is_slow, _) = start(1), slow_index
    disk = machine.disk(machine.paths[0])
    monkeypatch.setattr(disk.store, "fault", lambda: "input/output error")
    machine.check()
    is_slow.set()
    disk.store.index.drops += 1
    disk.submit(lambda store: store.packs.await_index(), is_long=True)
    wait_until(lambda: disk.is_indexing, 30, "it is being indexed")
    assert machine.states() == ["failed"]
    is_slow.clear()


def test_a_drained_disk_that_got_a_late_write_cannot_be_forgotten(start):
    machine = start(2)
    blocks, disk = machine.put(8), machine.disk(machine.paths[0])
    machine.disks.drain(disk.path)
    machine.rebalance(blocks)
    assert machine.states() == ["drained", "ok"]
    block, data = blocks.popitem()
    disk.store.put(block, memoryview(data))
    with pytest.raises(errors.Refused, match="still holds"):
        machine.disks.forget(disk.path)
    machine.rebalance([])
    assert machine.states() == ["draining", "ok"]


def test_a_block_on_a_stalled_disk_stays_surplus(start, monkeypatch):
    machine = start(1)
    (block,) = machine.put(1)
    with monkeypatch.context() as patch:
        patch.setattr(DiskQueue, "stalled_s", 5.0)
        assert machine.remove([Proposal(block)]), "it does not count as gone"
    assert machine.copies(block)


def test_a_disk_takes_its_copy_as_soon_as_it_has_returned(start):
    machine = start(2, copies=2)
    aside = machine.pull(path := machine.paths[0])
    machine.check()
    path.rmdir()
    aside.rename(path)
    machine.disks.disks[1].check().wait(60)
    (block,) = machine.put(1)
    assert len(machine.copies(block)) == 2


def test_a_disk_whose_packs_cannot_be_read_is_not_drained(start, monkeypatch):
    def fail(*args):
        raise OSError(errno.EIO, "Input/output error")

    blocks = (machine := start(2)).put(20)
    disk = machine.disk(machine.paths[0])
    machine.disks.drain(disk.path)
    monkeypatch.setattr(os, "pread", fail)
    machine.rebalance(blocks)
    assert disk.mode == "draining" and not disk.store.usage().blocks


def test_packed_blocks_are_renewed_on_each_disk_in_shared_jobs(start, monkeypatch):
    machine, jobs, submit = start(3, copies=2), [], DiskQueue.submit
    blocks = list(machine.put(100))
    copies = [(disk.store, it) for disk in machine.disks.disks for it in blocks if disk.store.has(it)]
    tokens = [store.stat_block(it).token for store, it in copies]
    monkeypatch.setattr(DiskQueue, "submit", lambda *args, **kwargs: jobs.append(1) or submit(*args, **kwargs))
    assert all(machine.store.have(blocks, renew=True)) and len(jobs) <= 6
    assert len(copies) == 200
    assert not any(store.discard(it, token) for (store, it), token in zip(copies, tokens, strict=True))
