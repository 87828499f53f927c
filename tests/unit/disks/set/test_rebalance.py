"""Moves between disks, interleaved with reads, renewals and removals."""


import pytest

from p2pfs import errors
from p2pfs.disks.set import multi_store
from p2pfs.disks.set.disk_set import Copies
from p2pfs.disks.set.rebalance import Rebalancer
from p2pfs.formats.ipld.multihash import shard_of
from tests.contract.deletion import delete

pytestmark = pytest.mark.parametrize("start", ["files", "packs"], indirect=True)


@pytest.fixture
def draining(start):
    """A machine with two disks, its only block, and the draining disk that has the block."""
    machine = start(2)
    (block,) = machine.put(1)
    disk = machine.disk(machine.copies(block)[0].folder)
    machine.disks.drain(disk.path)
    return machine, block, disk


def once_before(monkeypatch, target, name, action):
    original = getattr(target, name)

    def call(*args, **kwargs):
        monkeypatch.setattr(target, name, original)
        action()
        return original(*args, **kwargs)

    monkeypatch.setattr(target, name, call)


@pytest.mark.trouble
@pytest.mark.parametrize("lookup", ["has", "stat_block", "read"])
def test_a_block_that_moves_during_a_lookup_is_found(draining, monkeypatch, lookup):
    machine, block, _ = draining
    monkeypatch.setattr(machine.store, "_targets", lambda block: [])  # as when it moves to a disk of lower rank
    once_before(
        monkeypatch, multi_store, "content_on" if lookup == "read" else "on_each", lambda: machine.rebalance([block])
    )
    assert getattr(machine if lookup == "read" else machine.store, lookup)(block)


def test_a_renewal_during_a_move_is_not_lost(draining, monkeypatch):
    machine, block, _ = draining
    token = machine.store.stat_block(block).token
    once_before(monkeypatch, machine.store, "discard_from", lambda: machine.store.has(block, renew=True))
    machine.rebalance([block])
    assert not machine.store.discard(block, token)
    machine.rebalance([block])
    assert len(machine.copies(block)) == 1
    assert not machine.store.discard(block, token)


def test_a_rollback_spares_the_older_copy_also_during_a_move(draining, monkeypatch):
    machine, block, _ = draining
    token = machine.store.put(block, memoryview(machine.read(block)))
    once_before(monkeypatch, machine.store, "discard_from", lambda: machine.store.discard(block, token))
    machine.rebalance([block])
    assert machine.read(block)


def test_a_corrupt_copy_does_not_replace_a_good_one(draining):
    machine, block, disk = draining
    data = machine.read(block)
    machine.store.put(block, memoryview(data))
    (copy,) = [path for path in machine.copies(block) if str(path.folder) != disk.path]
    copy.overwrite(data[::-1])
    for _ in range(2):  # the first try finds the corrupt copy, and the second replaces it
        machine.rebalance([block])
        assert [path.read() for path in machine.copies(block)] == [data]
    assert str(machine.copies(block)[0].folder) != disk.path


def test_an_index_entry_without_a_file_does_not_replace_a_good_copy(draining):
    machine, block, disk = draining
    for other in machine.disks.disks[1:]:
        other.store.index.add(block, 7)
    machine.rebalance([block])
    assert [str(path.folder) != disk.path for path in machine.copies(block)] == [True]


def test_a_move_that_cannot_complete_does_not_renew_the_block(start, monkeypatch):
    def refuse(*args, **kwargs):
        raise errors.NoSpace("no inodes")

    machine = start(2, copies=2)
    (block,) = machine.put(1)
    store = machine.disk(machine.paths[0]).store
    delete(store, block)
    monkeypatch.setattr(store, "put_many", refuse)
    token = machine.store.stat_block(block).token
    assert machine.rebalance([block]) == 1
    assert machine.store.discard(block, token)


def test_blocks_stay_on_a_draining_disk_while_the_others_are_full(draining):
    machine, block, _ = draining
    machine.store.set_limits(None, 1 << 60)
    machine.rebalance([block])
    machine.check()
    assert machine.rebalance([block]) == 0
    assert sorted(machine.states()) == ["draining", "full"]
    assert not Rebalancer(machine.disks, machine).plan(shard_of(block)).is_in_place


def test_a_lookup_that_misses_one_copy_schedules_its_repair(start):
    machine = start(2, copies=2)
    (block,) = machine.put(1)
    machine.copies(block)[0].unlink()
    assert machine.store.has(block)
    assert machine.store.misplaced.take() == {shard_of(block): {block}}
    machine.rebalance([block])
    assert len(machine.copies(block)) == 2


def test_a_listing_finds_blocks_that_the_index_lacks_and_those_in_new_directories(start):
    machine = start(1)
    (block,) = machine.put(1)
    machine.disk(machine.paths[0]).store.index.remove(block)
    assert list(machine.store.iterate(shard_of(block))) == [block]
    (new,) = machine.put(1, first=1)
    assert list(machine.store.iterate(shard_of(new))) == [new]


def test_a_block_that_no_pin_needs_gets_no_further_copy_and_loses_none(start):
    machine = start(3, copies=2)
    machine.is_pinned = False
    (short,), (surplus,) = machine.put(1), machine.put(1, first=1)
    machine.copies(short)[0].unlink()
    machine.store.has(short)
    machine.store.put(surplus, memoryview(machine.read(surplus)), copies=3)
    assert machine.rebalance([short, surplus]) == 0
    plan = Rebalancer(machine.disks, machine).plan(shard_of(short))
    assert (plan.short_blocks, plan.has_unpinned) == (0, True)
    machine.is_pinned = True
    machine.rebalance([short, surplus])
    assert len(machine.copies(short)) == len(machine.copies(surplus)) == 2


def test_a_block_that_no_pin_needs_still_leaves_a_draining_disk(draining):
    machine, block, disk = draining
    machine.is_pinned = False
    machine.rebalance([block])
    assert [str(path.folder) != disk.path for path in machine.copies(block)] == [True]


def test_replicas_make_room_on_a_nearly_full_disk_and_do_not_come_back_at_once(start, monkeypatch):
    machine = start(2)
    (block,) = machine.put(1)
    small = machine.disk(machine.copies(block)[0].folder)
    for free, moves in ((12, 0), (11, 1), (13, 0), (30, 1)):
        machine.set_fill(monkeypatch, {small: (100 - free, free)})
        assert machine.rebalance([block]) == moves, free


def test_a_copy_that_was_renewed_after_the_cutoff_keeps_its_disk(start, monkeypatch):
    machine = start(2)
    (block,) = machine.put(1)
    (file,), cutoff_ns = machine.copies(block), machine.store.stat_block(block).token
    machine.set_fill(monkeypatch, {machine.disk(file.folder): (89, 11)})
    machine.store.has(block, renew=True)
    assert machine.rebalance([block], cutoff_ns=cutoff_ns) == 1 and machine.copies(block) == [file]
    machine.rebalance([block], cutoff_ns=machine.store.stat_block(block).token)
    assert [it != file for it in machine.copies(block)] == [True]


def test_a_renewed_copy_still_leaves_a_draining_disk(draining):
    machine, block, disk = draining
    machine.rebalance([block], cutoff_ns=0)
    assert [str(path.folder) != disk.path for path in machine.copies(block)] == [True]


def test_a_renewed_copy_still_gets_the_copies_that_it_lacks(start):
    machine = start(2)
    (block,) = machine.put(1)
    machine.disks.copies = lambda shard: Copies(2, 2)
    machine.rebalance([block], cutoff_ns=0)
    assert len(machine.copies(block)) == 2


def test_a_renewed_copy_on_the_wrong_disk_displaces_no_other(start):
    machine = start(3, copies=2)
    ((block, data),) = machine.put(1).items()
    right, cutoff_ns = machine.copies(block), machine.store.stat_block(block).token
    machine.disks.ranked(shard_of(block))[2].store.put(block, memoryview(data))
    (wrong,) = set(machine.copies(block)).difference(right)
    machine.rebalance([block], cutoff_ns=cutoff_ns)
    assert set(machine.copies(block)) == {*right, wrong}
    machine.rebalance([block])
    assert machine.copies(block) == right
