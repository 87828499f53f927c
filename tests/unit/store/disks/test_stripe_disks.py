"""Moving a stripe's blocks between the disks of one node never puts more of them at risk."""

from p2pfs.core.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.store.disks import stripe_disks
from p2pfs.store.disks.stripe_disks import StripeDisks

NOW_NS = 2**63


def two_blocks_that_prefer_one_disk(machine):
    """Return the disks in the order that the first prefers, and the blocks with their content."""
    blocks = {multihash(SHA2_256, data := b"block %d" % number): data for number in range(200)}
    first, *others = blocks
    ranked = machine.disks.ranked(shard_of(first))
    second = next(it for it in others if machine.disks.ranked(shard_of(it))[0] is ranked[0])
    return ranked, {first: blocks[first], second: blocks[second]}


def write(disk, block, data):
    disk.submit(lambda store: store.put(block, memoryview(data), is_verified=True)).result()


def test_blocks_on_one_disk_are_spread(start):
    machine = start(2)
    (best, other), blocks = two_blocks_that_prefer_one_disk(machine)
    for block, data in blocks.items():
        write(best, block, data)
    disks = StripeDisks(machine.disks, machine.store)
    assert disks.arrange([list(blocks)], dict.fromkeys(blocks, 0), NOW_NS).is_settled
    assert [disks.holders(block) for block in blocks] == [[best], [other]]


def test_no_copy_is_removed_while_a_block_of_the_group_is_missing(start):
    machine = start(2)
    (best, _), blocks = two_blocks_that_prefer_one_disk(machine)
    missing, present = blocks
    write(best, present, blocks[present])
    disks = StripeDisks(machine.disks, machine.store)
    assert not disks.arrange([[missing, present]], {present: 0}, NOW_NS).is_settled
    assert best in disks.holders(present)


def test_a_block_does_not_join_another_that_has_no_other_disk_with_space(start, monkeypatch):
    machine = start(2)
    (best, full), blocks = two_blocks_that_prefer_one_disk(machine)
    for disk, (block, data) in zip((full, best), blocks.items(), strict=True):
        write(disk, block, data)
    free_bytes = {best: stripe_disks.MIN_FREE_BYTES}
    monkeypatch.setattr(type(full), "free_bytes", property(lambda disk: free_bytes.get(disk, 0)), raising=False)
    disks = StripeDisks(machine.disks, machine.store)
    assert disks.arrange([list(blocks)], dict.fromkeys(blocks, 0), NOW_NS).is_settled
    assert [disks.holders(block) for block in blocks] == [[full], [best]]
