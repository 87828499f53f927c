"""Compaction frees what was removed, and nothing else."""

import contextlib
import itertools
import os
import subprocess

import pytest

from devtools.chaos.drives import fill
from p2pfs.disks.packs import compaction, pack_store
from tests.unit.disks.packs.packed_disk import PackedDisk


def test_space_comes_back_and_leases_stay(disk):
    disk.delete(disk.put(60)[::2])
    leases = list(map(disk.store.stat_block, disk.blocks))
    disk.compact()
    disk.check()
    assert disk.pack_bytes == 30 * 1050 and not disk.store.index.packs.dead_bytes
    assert list(map(disk.store.stat_block, disk.blocks)) == leases
    disk.delete(list(disk.blocks))
    disk.compact()
    assert not disk.packs and not disk.store.packs.ids()


def test_with_room_it_waits_for_a_fifth_and_for_the_removals_to_end(disk):
    blocks, sizes = disk.put(100), []
    for removed in (blocks[:19], [], blocks[19:20], blocks[20:50], []):
        disk.delete(removed)
        sum(disk.store.packs.maintain(is_nearly_full=False))
        sizes.append(disk.pack_bytes // 1050)
    assert sizes == [100, 100, 100, 100, 50]


def test_max_size_is_no_reason_to_compact_early(disk):
    disk.store.set_limits(100_000, 0)
    disk.delete(disk.put(100)[:5])
    assert not sum(disk.store.maintain_packs())
    disk.store.set_limits(None, 2**60)
    assert sum(disk.store.maintain_packs()) and disk.pack_bytes == 95 * 1050


def test_the_small_packs_of_many_starts_are_merged(disk):
    for _ in range(compaction.MAX_SMALL_PACKS + 1):
        disk.put(1)
        disk.restart()
    disk.compact()
    disk.check()
    assert len(disk.packs) == 1


def test_a_record_that_the_index_lacks_is_kept(disk, monkeypatch):
    monkeypatch.setattr(pack_store, "RETRY_S", 1e-9)
    for block in disk.put(20)[:10]:
        disk.store.index.repoint(block, disk.store.index.place(block), None)
    assert disk.compact() and not disk.unreadable()  # this finds them, which puts the pack in doubt
    assert disk.compact()
    disk.check()


def test_such_a_record_is_kept_even_if_it_cannot_be_read_again(disk, monkeypatch):
    block, pread = disk.put(5)[0], os.pread
    disk.store.index.repoint(block, disk.store.index.place(block), None)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", lambda fd, size, at: bytes(size) if size == 1050 else pread(fd, size, at))
        disk.compact()
    disk.compact()
    disk.check()


def test_a_lost_row_of_the_index_stops_no_compaction(disk):
    disk.delete(disk.put(10)[:5])
    disk.store.check_index()
    disk.store.index._db.execute("DELETE FROM blocks WHERE key = (SELECT min(key) FROM blocks)")
    disk.restart()
    disk.scrub(), disk.compact()
    assert disk.pack_bytes == 5 * 1050 and not disk.unreadable()


def test_damaged_bytes_go_to_the_quarantine(disk):
    blocks = disk.put(6)
    disk.record(blocks[1]).overwrite(b"\0", -50)
    disk.restart("index")
    disk.compact()
    (saved,) = disk.folder.glob("quarantine/*")
    assert saved.read_bytes().endswith(disk.blocks.pop(blocks[1])) and disk.pack_bytes == 5 * 1050
    disk.check()


@pytest.mark.parametrize("wrong", [{1}, {2}, {1, 2}], ids=str)
def test_a_wrong_read_loses_nothing(disk, monkeypatch, wrong):
    disk.delete(disk.put(6)[:3])
    reads, pread = itertools.count(1), os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, at: bytes(size) if next(reads) in wrong else pread(fd, size, at))
    disk.compact()
    monkeypatch.setattr(os, "pread", pread)
    disk.check()


def test_changes_between_its_steps_hold(disk):
    disk.delete(disk.put(80)[::2])
    for _ in disk.store.packs.maintain(is_nearly_full=True):
        disk.delete([disk.rng.choice(list(disk.blocks))])
        disk.put(1)
        assert not disk.scrub()
    disk.check()


class Killed(BaseException):
    pass


@pytest.mark.parametrize("how", ["kill", "index"])
@pytest.mark.parametrize("step", range(1, 11))
def test_a_crash_at_any_step_loses_nothing(disk, monkeypatch, step, how):
    def call(real, *args):
        real_result = real(*args)
        if next(steps) == step:
            raise Killed
        return real_result

    disk.delete(disk.put(24)[::2])
    disk.store.check_index()
    steps = itertools.count(1)
    with monkeypatch.context() as patch:
        for name in ("pwrite", "fsync", "fdatasync", "truncate", "unlink"):
            real = getattr(os, name)
            patch.setattr(os, name, lambda *args, real=real: call(real, *args))
        with pytest.raises(Killed):
            disk.compact()
    disk.restart(how)
    disk.check()
    assert not disk.store.take_changed_shards(only_losses=True)
    disk.compact()
    assert disk.pack_bytes == 12 * 1050


@pytest.mark.trouble
def test_it_works_without_a_free_byte_or_inode(tmp_path, request):
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m,nr_inodes=64", "none", tmp_path]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("takes root")
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", tmp_path], check=True))
    disk = PackedDisk(tmp_path)
    blocks = [block for _ in range(20) for block in disk.put(20, 10_000)]
    fill(tmp_path / "ballast")
    with contextlib.suppress(OSError):
        for number in range(64):
            (tmp_path / str(number)).touch()
    disk.delete(blocks[:100])
    disk.store.check_index()
    disk.compact()
    disk.check()
    assert disk.pack_bytes == 300 * 10_050
    assert (tmp_path / "packs/reserve").stat().st_size == 512 * 1024
