"""When removals are settled, which takes two syncs and a read of the pack's table."""

import pytest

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


def test_a_long_collection_gathers_only_so_many_removals(disk, tables_read, monkeypatch):
    monkeypatch.setattr(removals, "MAX_GATHERED", 5)
    blocks = closed_pack(disk, 100)
    tables_read.clear()
    for block in blocks[:14]:
        disk.delete([block])
        maintain(disk)
    assert len(tables_read) == 2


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
