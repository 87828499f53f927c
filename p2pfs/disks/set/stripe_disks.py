"""Keeps the blocks that one node has of a stripe on different disks.

A *group* is those blocks, in the stripe's order. Each chooses the first disk of its shard's order among those that the
earlier ones have used least, as `content/stripes/rules/placement.py` does with members. Only the set of these disks
matters afterwards: a block that is on one of them stays there. So the groups that are written together are dealt out
in the same order, which gives some disks their leaves and others their parity. A read then has no parity to pass over.
"""

import collections
import functools
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks.store_interface import invalid_puts
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES
from p2pfs.disks.set.disk_copies import (
    Copy,
    CopyWrite,
    copy_blocks,
    held_by,
    present_on,
    stat_on,
    surplus_of,
    write_copies,
)
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID, Disk, on_each
from p2pfs.formats.ipld.multihash import Multihash, shard_of

Holders = Mapping[Multihash, Collection[Disk]]


class StripeBlock(NamedTuple):
    """A block to store, and the earlier blocks of its stripe on the same member."""

    block: Multihash
    data: memoryview
    earlier: Sequence[Multihash] = ()
    is_last: bool = False
    """Whether it is known that the member gets no later one."""


class Placed(NamedTuple):
    """The result of storing a block of a stripe."""

    disk: str
    token: int | None
    """The age token of a new block, or None if it existed. See `BlockStore.put`."""


class Arranged(NamedTuple):
    """The result of `StripeDisks.arrange`."""

    written_bytes: int
    is_final: bool
    """Whether every block is now on its final disks."""
    surplus: list[Proposal]


class StripeDisks:
    """Places, finds and moves the blocks of stripes on the disks of a node. Thread-safe; calls block."""

    def __init__(self, disks: DiskSet) -> None:
        self._disks = disks
        self._turns = itertools.count()

    def holders(self, block: Multihash) -> list[Disk]:
        """Return the readable disks whose index lists the block. Only a disk with an incomplete index is accessed."""
        return [disk for disk in self._disks.readable() if (store := disk.store) and (
            block in store.index if store.index.is_complete else present_on(disk, [block], False)
        )]

    def locate_indexed(self, blocks: Sequence[Multihash]) -> list[list[str]]:
        """Return the ids of the disks whose index lists each block."""
        held = {disk.id: held_by(disk, blocks) for disk in self._disks.readable()}
        return [[id for id in held if block in held[id]] for block in blocks]

    def locate(self, blocks: Sequence[Multihash], renew: bool) -> list[list[str]]:
        """Return the ids of the disks that have each block's file."""
        found: dict[Multihash, list[str]] = {block: [] for block in blocks}
        for disk in self._disks.readable():
            if (store := disk.store) is not None:
                trusts_index = store.index.is_complete and not disk.is_sole  # it only serves to choose among disks
                listed = [block for block in found if not trusts_index or block in store.index]
                for block in present_on(disk, listed, renew):
                    found[block].append(disk.id)
        return [found[block] for block in blocks]

    def pack_with(self, blocks: Sequence[Multihash], is_small: bool = False) -> list[Multihash]:
        """Return in order the large or the small blocks of a pack that has one of these, if they are known.

        A pack on a draining disk is preferred.
        """
        for disk in sorted(self._disks.readable(), key=lambda it: it.is_writable):
            if (store := disk.store) and (place := next(filter(None, map(store.index.place, blocks)), None)):
                entries = on_each([disk], lambda it: it.packs.entries(place.pack)).get(disk, [])
                return [block for block, it in entries if (it.size <= MAX_SMALL_BYTES) == is_small]
        return []

    def put_many(self, blocks: Sequence[StripeBlock], is_verified: bool) -> list[Placed | errors.P2pfsError]:
        """Store one copy of each block, if possible on no disk that one of its earlier ones is on or on its way to.

        Returns each one's result, or NoSpace, Corrupt or TooBig. The disks work in parallel, each on one job.
        """
        def order(block: Multihash, earlier: Sequence[Multihash]) -> list[Disk]:
            taken: list[Disk] = []
            for other in earlier:
                taken += sorted(unconstrained(other), key=taken.count)[:1]
            return sorted(unconstrained(block), key=taken.count)

        if sole := self._disks.sole:
            tokens = sole.put_many([it[:2] for it in blocks], is_verified)
            return [it if isinstance(it, errors.P2pfsError) else Placed(DATA_DIR_ID, it) for it in tokens]
        unconstrained, stamp = functools.cache(self._write_order), stamp_ns()
        refusals = invalid_puts([it[:2] for it in blocks], is_verified)
        for store in filter(None, (disk.store for disk in self._disks.readable())) if not any(refusals) else ():
            store.index.prefetch([other for it in blocks for other in (it.block, *it.earlier)])
        plans = [
            refusal or CopyWrite(it.block, it.data, order(it.block, it.earlier), 1)
            for it, refusal in zip(blocks, refusals, strict=True)
        ]
        writes = [it for it in plans if isinstance(it, CopyWrite)]
        counts = collections.Counter(it.block for it in blocks)  # a block of two stripes cannot suit both
        single = {it.block: it for it in writes if counts[it.block] == 1}
        self._deal([[*it.earlier, it.block] for it in blocks if it.is_last], single)
        write_copies(writes, stamp)
        return [_placed(it, stamp) if isinstance(it, CopyWrite) else it for it in plans]

    def _deal(self, groups: Sequence[Sequence[Multihash]], writes: Mapping[Multihash, CopyWrite]) -> None:
        """Reorder the disks of each new group that is all in these writes. The order moves on by one disk each time."""
        disks = [it for it in self._disks.disks if it.is_writable]
        first = next(self._turns) if groups else 0
        rank = {disk: (number - first) % len(disks) for number, disk in enumerate(disks)}
        for group in groups:
            own = [write for it in group if (write := writes.get(it)) and write.candidates and not self.holders(it)]
            chosen = sorted({it.candidates[0] for it in own}, key=lambda it: rank.get(it, 0))
            if len(chosen) == len(group):
                for write, disk in zip(own, chosen, strict=True):
                    spare = sorted((it for it in write.candidates if it is not disk), key=chosen.__contains__)
                    write.candidates = [disk, *spare]

    def _write_order(self, block: Multihash) -> list[Disk]:
        holders = self.holders(block)
        return sorted(self._disks.preferred(shard_of(block), holders), key=lambda disk: disk not in holders)

    def _targets(self, group: Sequence[Multihash], holders: Holders, is_balanced: bool) -> dict[Multihash, Disk]:
        """Return where the blocks of a group belong. Unless `is_balanced`, only those move that gain safety by it."""
        held = [block for block in group if holders[block]]
        in_use = {disk for block in held for disk in holders[block]}
        slots = self._slots(held, holders, is_balanced=True) if is_balanced and len(held) == len(group) else []
        if len(set(slots)) < len(held):
            slots = self._slots(held, holders, is_balanced=False)
        targets = _match(sorted(slots, key=lambda it: not it.fill.is_full), held, holders)
        rest = collections.Counter(slots) - collections.Counter(targets.values())
        moves = dict(zip([block for block in held if block not in targets], rest.elements(), strict=False))
        is_worse = len(set(slots)) < len(_match(list(in_use), held, holders))
        if is_worse and any(it.fill.is_full for it in self._disks.disks if it.is_writable and it not in slots):
            moves = {block: next(iter(holders[block])) for block in moves}  # a drain waits for space on that disk
        return targets | moves

    def _slots(self, blocks: Sequence[Multihash], holders: Holders, is_balanced: bool) -> list[Disk]:
        """Choose a disk for each block. Any of the blocks may take it."""
        in_use = {disk for block in blocks for disk in holders[block]}
        slots: list[Disk] = []

        def load(disk: Disk) -> tuple[int, int]:
            return slots.count(disk), 0 if is_balanced else -len(_match([*slots, disk], blocks, holders))

        for block in blocks:
            disks = sorted(self._disks.preferred(shard_of(block), in_use), key=load)
            best = next((it for it in disks if not it.fill.is_full or _can_match([*slots, it], blocks, holders)), None)
            slots += [best] if best else []
        return slots

    def is_arranged(self, group: Sequence[Multihash], others: Sequence[Multihash]) -> bool:
        """Return whether each block of a group is on its disk alone, and no block on a draining disk."""
        holders = {block: self.holders(block) for block in (*group, *others)}
        targets = self._targets(group, holders, is_balanced=True)
        return all(holders[block] == [disk] for block, disk in targets.items()) and all(
            disk.is_writable for disks in holders.values() for disk in disks
        )

    def arrange(
        self, groups: Sequence[Sequence[Multihash]], copies: Mapping[Multihash, int], cutoff_ns: int,
        is_balanced: bool = True,
    ) -> Arranged:
        """Copy the blocks of the groups to their disks, and propose to remove the other copies of those in `copies`.

        `groups` must include every group of those blocks, and `copies` says on how many disks each is needed as a
        replica. While space is short, a block moves for balance only if its old copy is not newer than `cutoff_ns`,
        and so can be removed at once. Unless `is_balanced`, none does.
        """
        holders = {block: self.holders(block) for block in {*copies, *(it for group in groups for it in group)}}
        if not all(holders[block] for group in groups for block in group):
            cutoff_ns = 0
        keep = final = self._needed(groups, copies, holders, is_balanced)
        if self._disks.is_short and not self._may_move(final, holders, cutoff_ns):
            keep = self._needed(groups, copies, holders, is_balanced=False)
        written: dict[Multihash, dict[Disk, int]] = {}
        for block, disks in keep.items():  # they are large, so only one is held in memory
            written |= copy_blocks([Copy(block, holders[block], disks.difference(holders[block]))])
        is_copied = all(disks and disks.issubset(self.holders(block)) for block, disks in keep.items())
        is_final = is_copied and keep == final and all(disk.is_writable for disks in keep.values() for disk in disks)
        done = [block for block in copies if is_copied and block in keep]
        surplus = [it for block in done for it in surplus_of(block, holders[block], keep[block], written[block])]
        return Arranged(sum(size for it in written.values() for size in it.values()), is_final, surplus)

    def _may_move(self, targets: Mapping[Multihash, set[Disk]], holders: Holders, cutoff_ns: int) -> bool:
        moving = [block for block, disks in targets.items() if not disks.issubset(holders[block])]
        old = [(disk, block) for block in moving for disk in holders[block] if disk not in targets[block]]
        stats = (stat_on(disk, block) for disk, block in old if disk.is_writable)
        return all(it is None or it.token <= cutoff_ns for it in stats)

    def _needed(
        self, groups: Sequence[Sequence[Multihash]], copies: Mapping[Multihash, int], holders: Holders,
        is_balanced: bool,
    ) -> dict[Multihash, set[Disk]]:
        """Return the disks that need each of the blocks that this node has."""
        keep: dict[Multihash, set[Disk]] = {block: set() for block, disks in holders.items() if disks}
        for group in groups:
            for block, disk in self._targets(group, holders, is_balanced).items():
                keep[block].add(disk)
        for block in keep.keys() & copies.keys():
            # One that belongs on another node needs one copy, and only has to leave a draining disk.
            more = [it for it in self._write_order(block) if it not in keep[block]]
            keep[block].update(more[: max(0, max(1, copies[block]) - len(keep[block]))])
        return keep


def _placed(write: CopyWrite, stamp: int) -> Placed | errors.NoSpace:
    if write.holders:
        return Placed(write.holders[0].id, stamp if write.created else None)
    reason = write.errors[-1] if write.errors else "every disk is full or unavailable; see `p2pfs-cli disk ls`"
    return errors.NoSpace(f"no disk took the block: {reason}")


def _can_match(slots: Sequence[Disk], blocks: Sequence[Multihash], holders: Holders) -> bool:
    """Return whether the slots on full disks can be filled with blocks that are already there."""
    full = [disk for disk in slots if disk.fill.is_full]
    return len(_match(full, blocks, holders)) == len(full)


def _match(slots: Sequence[Disk], blocks: Sequence[Multihash], holders: Holders) -> dict[Multihash, Disk]:
    """Give as many slots as possible a block that is on their disk, the first slots first (Kuhn's algorithm)."""
    slot_of: dict[Multihash, int] = {}

    def fill(slot: int, tried: set[Multihash]) -> bool:
        for block in blocks:
            if slots[slot] in holders[block] and block not in tried:
                tried.add(block)
                if block not in slot_of or fill(slot_of[block], tried):
                    slot_of[block] = slot
                    return True
        return False

    for slot in range(len(slots)):
        fill(slot, set())
    return {block: slots[slot] for block, slot in slot_of.items()}
