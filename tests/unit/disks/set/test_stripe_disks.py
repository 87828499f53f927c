"""Moving a stripe's blocks between the disks of one node never puts more of them at risk."""

import itertools
import random
import threading

import pytest

from devtools.harness.block_copies import block_copies
from p2pfs import errors
from p2pfs.disks.blocks.direct_io import AlignedCopies
from p2pfs.disks.set import disk_copies
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.disks.set.stripe_disks import Placed, StripeBlock, StripeDisks
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.repair.removal_rule import Hold
from tests.unit.disks.set.machine import NOW_NS


def two_blocks_that_prefer_one_disk(machine):
    """Return the disks in the order that the first prefers, and the blocks with their content."""
    blocks = {multihash(SHA2_256, data := b"block %d" % number): data for number in range(200)}
    first, *others = blocks
    ranked = machine.disks.ranked(shard_of(first))
    second = next(it for it in others if machine.disks.ranked(shard_of(it))[0] is ranked[0])
    return ranked, {first: blocks[first], second: blocks[second]}


def write(disk, block, data):
    disk.submit(lambda store: store.put(block, memoryview(data), is_verified=True)).result()


def arrange(machine, blocks, cutoff_ns=NOW_NS):
    """Return the bytes that were written, and whether nothing is left to do."""
    arranged = StripeDisks(machine.disks).arrange([list(blocks)], dict.fromkeys(blocks, 0), cutoff_ns)
    holds = machine.remove(arranged.surplus, cutoff_ns, blocks)
    return arranged.written_bytes, arranged.is_final and set(holds) <= {Hold.NEEDED}


def test_blocks_on_one_disk_are_spread(start):
    machine = start(2)
    (best, other), blocks = two_blocks_that_prefer_one_disk(machine)
    for block, data in blocks.items():
        write(best, block, data)
    disks = StripeDisks(machine.disks)
    assert arrange(machine, blocks)[1]
    assert {tuple(disks.holders(block)) for block in blocks} == {(best,), (other,)}


def test_nothing_moves_while_a_block_of_the_group_is_missing(start):
    machine = start(2)
    (best, _), blocks = two_blocks_that_prefer_one_disk(machine)
    missing, present = blocks
    write(best, present, blocks[present])
    disks = StripeDisks(machine.disks)
    assert disks.arrange([[missing, present]], {present: 0}, NOW_NS).written_bytes == 0
    assert disks.holders(present) == [best]


def test_a_block_does_not_join_another_that_has_no_other_disk_with_space(start, monkeypatch):
    machine = start(2)
    (best, full), blocks = two_blocks_that_prefer_one_disk(machine)
    for disk, (block, data) in zip((full, best), blocks.items(), strict=True):
        write(disk, block, data)
    machine.set_fill(monkeypatch, {full: (100, 0)})
    disks = StripeDisks(machine.disks)
    assert arrange(machine, blocks)[1]
    assert [disks.holders(block) for block in blocks] == [[full], [best]]


def put_group(disks, seed, count):
    blocks = {multihash(SHA2_256, data := b"%d %d" % (seed, number)): data for number in range(count)}
    run = [StripeBlock(it, memoryview(blocks[it]), list(blocks)[:number]) for number, it in enumerate(blocks)]
    for request in [run] if seed % 2 else [[it] for it in run]:
        for outcome in disks.put_many(request, is_verified=False):
            if not isinstance(outcome, Placed):
                raise outcome
    return blocks


def test_a_full_disk_gets_no_block(start, monkeypatch):
    machine = start(2)
    disks, (full, other) = StripeDisks(machine.disks), machine.disks.disks[1:]
    machine.set_fill(monkeypatch, {full: (100, 1)})
    assert [disks.holders(it) for it in put_group(disks, 0, 2)] == [[other], [other]]
    machine.set_fill(monkeypatch, {full: (100, 1), other: (100, 1)})
    with pytest.raises(errors.NoSpace, match="full"):
        put_group(disks, 1, 1)


@pytest.mark.trouble
def test_a_lost_block_is_rebuilt_on_the_spare_disk_and_no_other_moves(start):
    machine = start(5)
    disks = StripeDisks(machine.disks)
    groups = [put_group(disks, seed, 4) for seed in range(10)]
    machine.pull(machine.paths[0])
    machine.check()
    for blocks in groups:
        for block in [it for it in blocks if not disks.holders(it)]:
            disks.put_many([StripeBlock(block, memoryview(blocks[block]), [it for it in blocks if it != block])], True)
        assert len({disk for it in blocks for disk in disks.holders(it)}) == 4
        assert disks.is_arranged(list(blocks), [])


@pytest.mark.trouble
def test_a_new_disk_takes_at_most_one_block_of_a_stripe_and_nothing_else_moves(start):
    machine = start(4)
    disks = StripeDisks(machine.disks)
    groups = [put_group(disks, seed, 4) for seed in range(10)]
    machine.paths.append(new := machine.data_dir.parent / "new")
    new.mkdir()
    machine.reload()
    written = sum(arrange(machine, it)[0] for it in groups)
    assert written == sum(it.size for it in block_copies(new)) > 0
    assert all(disks.is_arranged(list(it), []) for it in groups)


def test_while_space_is_short_a_block_moves_for_balance_only_if_its_old_copy_can_go(start, monkeypatch):
    machine = start(3)
    disks = StripeDisks(machine.disks)
    blocks = put_group(disks, 0, 2)
    (crowded,) = disks.holders(first := next(iter(blocks)))
    machine.set_fill(monkeypatch, {crowded: (95, 5)})
    assert arrange(machine, blocks, cutoff_ns=1) == (0, False)
    assert arrange(machine, blocks)[1]
    assert crowded not in disks.holders(first)


def test_a_drain_waits_for_space_rather_than_put_two_blocks_on_one_disk(start, monkeypatch):
    machine = start(3)
    disks = StripeDisks(machine.disks)
    blocks = put_group(disks, 0, 2)
    before = [disks.holders(it) for it in blocks]
    (spare,) = set(machine.disks.disks[1:]).difference(*before)
    machine.set_fill(monkeypatch, {spare: (100, 0)})
    machine.disks.drain(before[0][0].path)
    assert not arrange(machine, blocks)[1]
    assert [disks.holders(it) for it in blocks] == before
    machine.set_fill(monkeypatch, {})
    assert arrange(machine, blocks)[1]
    assert [disks.holders(it) for it in blocks] == [[spare], before[1]]


def test_a_second_copy_stays_while_two_blocks_have_to_share_a_disk(start):
    machine = start(2)
    disks = StripeDisks(machine.disks)
    blocks = put_group(disks, 0, 3)
    for disk, (block, data) in itertools.product(machine.disks.disks[1:], blocks.items()):
        write(disk, block, data)
    assert arrange(machine, blocks) == (0, True)
    assert all(sum(disks.holders(it) == [disk] for it in blocks) <= 1 for disk in machine.disks.disks)


@pytest.mark.trouble
def test_from_any_state_blocks_settle_on_no_fewer_disks(start, monkeypatch):
    machine = start(5)
    disks, all_disks = StripeDisks(machine.disks), machine.disks.disks[1:]
    for seed in range(40):
        rng = random.Random(seed)
        blocks = {multihash(SHA2_256, data := b"%d %d" % (seed, number)): data for number in range(rng.randint(2, 6))}
        for block, data in blocks.items():
            for disk in rng.sample(all_disks, rng.choice([1, 1, 2])):
                write(disk, block, data)
        machine.set_fill(monkeypatch, fills := {it: (100, rng.choice([0, 0, 3, 8, 100])) for it in all_disks})
        before = {block: disks.holders(block) for block in blocks}
        assert [arrange(machine, blocks) for _ in range(3)][-1] == (0, True), seed
        after = {block: disks.holders(block) for block in blocks}
        assert all(fills[disk][1] or disk in before[it] for it in blocks for disk in after[it]), seed
        used = len(set().union(*after.values()))
        with_space = sum(free > 0 for _, free in fills.values())
        assert used >= max(min(len(blocks), with_space), len({it[0] for it in before.values()})), seed
        if used >= len(blocks) <= with_space:
            assert sum(map(len, after.values())) == len(blocks), seed


def test_a_wrong_block_fails_alone(start):
    machine, contents = start(2), [b"block %d" % number for number in range(3)]
    run = [StripeBlock(multihash(SHA2_256, it), memoryview(it.replace(b"1", b"x"))) for it in contents]
    outcomes = StripeDisks(machine.disks).put_many(run, is_verified=False)
    assert [type(it) for it in outcomes] == [Placed, errors.Corrupt, Placed]
    assert [machine.store.has(it.block) for it in run] == [True, False, True]


def test_a_stalled_write_that_resumes_has_its_own_copy_of_the_block(start, monkeypatch):
    def put_late(blocks, *args, **kwargs):
        monkeypatch.setattr(slow.queue, "timeout_s", 0.0)
        assert resumed.wait(60)
        seen.extend(multihash(SHA2_256, data) == block for block, data in blocks)
        ended.set()

    machine, resumed, ended, seen = start(2), threading.Event(), threading.Event(), []
    disks, buffer = StripeDisks(machine.disks), memoryview(bytearray(1 << 20))
    slow, other = machine.disks.ranked(shard_of(multihash(SHA2_256, buffer)))
    monkeypatch.setattr(slow.store, "put_many", put_late)
    monkeypatch.setattr(disk_copies, "_spare_copies", AlignedCopies(2))
    try:
        for number in range(3):
            buffer[0] = number
            assert disks.put_many([StripeBlock(multihash(SHA2_256, buffer), buffer)], False)[0].disk == other.id
    finally:
        resumed.set()
    assert ended.wait(60) and seen == [True]


def test_a_run_that_is_read_says_so_if_a_disk_may_still_write_to_it(start, monkeypatch):
    def read_late(slots):
        monkeypatch.setattr(disk.queue, "timeout_s", 0.0)
        assert resumed.wait(60)

    machine, resumed = start(1), threading.Event()
    slots = [(it, memoryview(bytearray(99))) for it in machine.put(1)]
    (disk,) = machine.disks.ranked(0)
    monkeypatch.setattr(disk.store, "read_many", read_late)
    try:
        with pytest.raises(DiskStalled):
            machine.store.read_many(slots)
        assert [type(it) for it in machine.store.read_many(slots)] == [errors.Busy], "no job was begun"
    finally:
        resumed.set()


def stripes(count, shared=b""):
    contents = [[shared or random.randbytes(99), *(random.randbytes(99) for _ in range(3))] for _ in range(count)]
    groups = [{multihash(SHA2_256, data): memoryview(data) for data in it} for it in contents]
    return [
        StripeBlock(block, data, [*it][:position], is_last=position == 3)
        for it in groups for position, (block, data) in enumerate(it.items())
    ]


def test_the_stripes_of_a_run_have_their_leaves_on_the_same_disks(start):
    disks, first_disks = StripeDisks(start(4).disks), set()
    for _ in range(4):
        placed = [it.disk for it in disks.put_many(stripes(4), is_verified=True)]
        assert len(set(placed)) == 4 and placed == placed[:4] * 4
        first_disks.add(placed[0])
    assert len(first_disks) == 4, "each disk has its turn"


def test_stripes_that_share_a_block_keep_a_disk_for_each(start):
    disks = StripeDisks(start(6).disks)
    for number in range(20):
        placed = [it.disk for it in disks.put_many(stripes(2, b"%d" % number), is_verified=True)]
        assert len(set(placed[:4])) == len(set(placed[4:])) == 4
