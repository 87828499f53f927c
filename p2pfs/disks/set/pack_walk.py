"""Goes through the packs in order, for a repair or a drain that would otherwise seek each block.

The new copies then lie in the same order. A walk only saves seeks, so it skips whatever fails.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.index.pack_locations import PackId
from p2pfs.disks.set.disk_copies import read_all_intact
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk, on_each
from p2pfs.disks.set.rebalance import Move, Rebalancer, repairs
from p2pfs.formats.ipld.multihash import Multihash

WINDOWS_PER_STEP = 4
LARGE_PER_PLAN, LARGE_PER_STEP = 256, 8
MIN_MOVES = 64
BLOCKS_PER_SEEK = 30
"""About how many records can be read and planned in the time of one seek."""


class Step(NamedTuple):
    """Some moves, in the order in which `Rebalancer.move` takes them, and what was read."""

    moves: list[Move]
    contents: Mapping[Multihash, bytes | memoryview]


def is_worth_walking(disks: DiskSet, moves: Sequence[Move], share: float) -> bool:
    """Return whether to go through all packs, if these moves are this share of those to come."""
    sample = moves[:: 1 + len(moves) // 256]
    packed = sum(bool((store := it.holders[0].store) and store.index.place(it.block)) for it in sample)
    stored = sum(store.usage().blocks for disk in disks.readable() if (store := disk.store))
    return packed * len(moves) / max(1, len(sample)) >= max(MIN_MOVES, stored * share / BLOCKS_PER_SEEK)


class PackWalk:
    """One pass over the packs that exist now. Small blocks are all read; of large ones, only those that are needed."""

    def __init__(self, disks: DiskSet, rebalancer: Rebalancer, sample: Sequence[Move], only_copies: bool) -> None:
        """A walk that `only_copies` leaves the old copies to a second one, since removing them takes far longer."""
        self.rebalancer, self.only_copies = rebalancer, only_copies
        stores = {disk: store for disk in disks.readable() if (store := disk.store)}
        sources = set() if repairs(sample) else {disk for it in sample for disk in it.holders}
        leaving = [disk for disk in stores if disk in sources and not disk.is_writable and not disk.fault]
        sizes = {it: {id: stores[it].index.packs[id].size for id in stores[it].packs.ids()} for it in leaving or stores}
        self._left_bytes = {disk: sum(packs.values()) for disk, packs in sizes.items()}
        self._total_bytes = max(1, sum(self._left_bytes.values()))
        self.lanes = [self._lane(disk, packs) for disk, packs in sizes.items()]
        """The steps that are left on each disk. Taking one blocks; whoever exhausts a lane removes it."""
        self.read_ahead: dict[Iterator[Step], Step] = {}
        """The step that was last taken from each lane, until it is carried out."""

    @property
    def share_left(self) -> float:
        """How much of it is still to do, from 0 to 1."""
        return max(1, sum(self._left_bytes.values())) / self._total_bytes if self.lanes else 0.0

    def _lane(self, disk: Disk, sizes: Mapping[PackId, int]) -> Iterator[Step]:
        for pack, size in sizes.items():
            left_bytes = self._left_bytes[disk] - size
            with contextlib.suppress(errors.P2pfsError):
                yield from self._steps(disk, pack)
            self._left_bytes[disk] = left_bytes

    def _steps(self, disk: Disk, pack: PackId) -> Iterator[Step]:
        if listed := on_each([disk], lambda store: store.packs.listed_in_order(pack)).get(disk):
            for blocks in batched(listed, LARGE_PER_PLAN):
                yield from self._large_steps(disk, self._moves(blocks))
            return
        for windows in batched(disk.steps(lambda store: store.packs.read_through([pack])), WINDOWS_PER_STEP):
            self._left_bytes[disk] -= sum(it.read_bytes for it in windows)
            contents = {block: data for it in windows for block, data in it.intact.items()}
            yield Step(self._moves(contents), contents)

    def _large_steps(self, disk: Disk, moves: list[Move]) -> Iterator[Step]:
        own = [it for it in reversed(moves) if self._reader_of(it) is disk] if self.only_copies else []
        yield Step([] if self.only_copies else moves, {})
        for some in batched(own, LARGE_PER_STEP):
            yield Step([*reversed(some)], read_all_intact(disk, [it.block for it in some]))

    def _reader_of(self, move: Move) -> Disk | None:
        """The lanes run at once, so the holders of a block share the work."""
        holders = [it for it in move.holders if it in self._left_bytes]
        return holders[move.block[-1] % len(holders)] if holders else None

    def _moves(self, blocks: Collection[Multihash]) -> list[Move]:
        return self.rebalancer.moves_of(self.rebalancer.lacking(blocks) if self.only_copies else blocks)
