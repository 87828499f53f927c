"""When removals are settled, which takes two syncs and a read of the pack's table."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pfs import errors
from p2pfs.disks.blocks.space_accounting import Space
from p2pfs.disks.packs import removals
from p2pfs.disks.packs.pack_folder import PackFolder
from tests.unit.disks.packs.large_disk import LARGE, allocated_bytes, large_disk


@pytest.fixture
def disk(tmp_path):
    disk = large_disk(tmp_path)
    yield disk
    disk.store.abandon()


@pytest.fixture
def tables_read(monkeypatch):
    packs, contents = [], PackFolder.contents
    monkeypatch.setattr(PackFolder, "contents", lambda self, pack: packs.append(pack) or contents(self, pack))
    return packs


def closed_pack(disk, count, size=1000):
    blocks = disk.put(count, size)
    disk.restart()
    return blocks


def maintain(disk):
    sum(disk.store.packs.maintain(is_nearly_full=False))


@pytest.mark.parametrize("rounds", [4, 20])
def test_a_collection_settles_each_pack_of_small_blocks_once(disk, tables_read, rounds):
    packs = [closed_pack(disk, 100) for _ in range(2)]
    tables_read.clear()
    for number in range(rounds):
        disk.delete([packs[number % 2][number]])
        maintain(disk)
    assert disk.store.packs.has_work()
    maintain(disk)
    assert sorted(tables_read) == disk.store.packs.ids()
    assert all(disk.store.packs.is_stamped(it[-1]) for it in packs) and not disk.store.packs.removals
    disk.restart("index")
    disk.check()


def test_a_removal_does_not_wait_for_the_end_of_a_long_collection(disk, monkeypatch):
    first, second = closed_pack(disk, 100), closed_pack(disk, 100)
    now = [0.0]
    monkeypatch.setattr(removals, "time", SimpleNamespace(monotonic=lambda: now[0]))
    disk.delete(first[:1])
    for block, share in zip(second, [0.5, 0.9, 1.1], strict=False):
        assert not disk.store.packs.is_stamped(first[-1])
        now[0] = share * removals.MAX_WAIT_S
        disk.delete([block])
        maintain(disk)
    assert disk.store.packs.is_stamped(first[-1]) and not disk.store.packs.is_stamped(second[-1])


def test_holes_do_not_wait_for_the_end_of_a_collection(disk):
    small = disk.put(1)
    blocks = closed_pack(disk, 8, LARGE)
    full_bytes = allocated_bytes(disk)
    disk.delete(small + blocks[:1])
    maintain(disk)
    assert allocated_bytes(disk) < full_bytes - LARGE // 2


def test_a_pack_that_is_closed_during_a_collection_gets_its_stamp(disk):
    old, new = closed_pack(disk, 100), disk.put(1)
    disk.delete(old[:1])
    disk.store.packs._appender.close_pack()
    maintain(disk)
    assert disk.store.packs.is_stamped(new[0])


def test_large_blocks_wait_too_where_there_are_no_holes(disk, tables_read):
    blocks = closed_pack(disk, 8, LARGE)
    disk.store.packs._folder.can_punch = False
    tables_read.clear()
    disk.delete(blocks[:1])
    maintain(disk)
    assert not tables_read


def hole_behind_other_removals(disk):
    """Remove a small block from each of some packs, and a large one from the pack whose name sorts last."""
    packs = sorted(((disk.put(1), closed_pack(disk, 1, LARGE)) for _ in range(4)), key=lambda it: pack_of(disk, it[0]))
    disk.delete([small[0] for small, _ in packs] + packs[-1][1])
    return disk.store.packs.ids()[-1]


def pack_of(disk, blocks):
    return disk.store.index.place(blocks[0]).pack


def test_a_stop_punches_holes_first(disk, tables_read):
    pack = hole_behind_other_removals(disk)
    tables_read.clear()
    disk.restart()
    assert tables_read[0] == pack


def test_a_write_on_a_full_disk_settles_only_what_frees_space(disk, tables_read, monkeypatch):
    pack = hole_behind_other_removals(disk)
    tables_read.clear()
    monkeypatch.setattr(Space, "reserve", Mock(side_effect=errors.NoSpace("full")))
    (result,) = disk.store.put_many(list(disk.new(1).items()))
    assert isinstance(result, errors.NoSpace) and tables_read == [pack]


def test_a_write_waits_for_the_hole_that_another_thread_is_punching(disk, monkeypatch):
    disk.delete(closed_pack(disk, 2, LARGE)[:1])
    pending, punch, reserve = disk.store.packs.removals, PackFolder.punch, Space.reserve
    settle, is_punching, has_waiter = pending.settle, threading.Event(), threading.Event()

    def slow_punch(*args):
        is_punching.set()
        has_waiter.wait()
        return punch(*args)

    def reserve_after_punch(*args):
        if pending.promised_bytes:
            raise errors.NoSpace("full")
        return reserve(*args)

    monkeypatch.setattr(PackFolder, "punch", slow_punch)
    monkeypatch.setattr(Space, "reserve", reserve_after_punch)
    with ThreadPoolExecutor() as threads:
        threads.submit(settle, *pending.packs())
        is_punching.wait()
        monkeypatch.setattr(pending, "settle", lambda pack: has_waiter.set() or settle(pack))
        try:
            disk.put(1)
        finally:
            has_waiter.set()
