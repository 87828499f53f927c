"""Goes through the packs of all disks in order, for a repair or a drain that would otherwise seek for each block."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.disks.rebalance import Move, Rebalancer
from p2pfs.store.index.places import PackId
from p2pfs.store.packs.pack_check import Checked

WINDOWS_PER_STEP = 4
MIN_MOVES = 64
BLOCKS_PER_SEEK = 30
"""About how many records can be read and planned in the time of one seek."""


def is_worth_walking(disks: DiskSet, moves: Sequence[Move], share: float) -> bool:
    """Return whether to read all packs, if these moves are this share of those to come."""
    sample = moves[:: 1 + len(moves) // 256]
    packed = sum(bool((store := it.holders[0].store) and store.index.place(it.block)) for it in sample)
    stored = sum(store.usage().blocks for disk in disks.readable() if (store := disk.store))
    return packed * len(moves) / max(1, len(sample)) >= max(MIN_MOVES, stored * share / BLOCKS_PER_SEEK)


def repairs(moves: Sequence[Move]) -> list[Move]:
    """Return the moves of blocks that lack a copy. They must not wait for a drain or for removals."""
    return [it for it in moves if sum(disk.is_readable for disk in it.holders) < it.copies]


class PackWalk:
    """One pass over the packs that exist now. It only saves seeks, so it skips whatever fails."""

    def __init__(self, disks: DiskSet, rebalancer: Rebalancer, sample: Sequence[Move], only_copies: bool) -> None:
        """A walk that `only_copies` leaves the old copies to a second one, since removing them takes far longer."""
        self.rebalancer, self.only_copies = rebalancer, only_copies
        stores = {disk: store for disk in disks.readable() if (store := disk.store)}
        sources = set() if repairs(sample) else {disk for it in sample for disk in it.holders}
        leaving = [disk for disk in stores if disk in sources and not disk.is_writable and not disk.fault]
        packs = {(it, id): stores[it].index.packs[id] for it in leaving or stores for id in stores[it].packs.ids()}
        self._total_bytes = self._left_bytes = max(1, sum(it.size for it in packs.values()))
        self._steps = (step for it in packs for step in _read(*it))

    @property
    def share_left(self) -> float:
        """How much of it is still to do, from 0 to 1."""
        return self._left_bytes / self._total_bytes

    def step(self) -> tuple[list[Move], dict[Multihash, memoryview]]:
        """Read the next records. Return their moves, and their contents. Blocks."""
        windows = list(itertools.islice(self._steps, WINDOWS_PER_STEP))
        self._left_bytes = max(1, self._left_bytes - sum(it.read_bytes for it in windows)) if windows else 0
        contents = {block: data for it in windows for block, data in it.intact.items()}
        return self.rebalancer.moves_of(self.rebalancer.lacking(contents) if self.only_copies else contents), contents


def _read(disk: Disk, pack: PackId) -> Iterator[Checked]:
    with contextlib.suppress(errors.P2pfsError):
        yield from disk.steps(lambda store: store.packs.read_through([pack]))
