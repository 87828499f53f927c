"""What content survives, from the block files alone: it tries every set of lost drives and machines."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from devtools.accidents.machines import FOLDER, Site
from devtools.harness.disk_census import Disk, DiskCensus, count_root, count_stripes
from p2pfs import errors
from p2pfs.core.ipld.cid import CID, DAG_JSON
from p2pfs.core.ipld.multihash import Multihash

MOST_LOSSES = 2
_MAP_START = b'{"code":"rs-'


class Losses(NamedTuple):
    """How many drives, or machines, may be lost, whichever they are. -1: the content is lost already."""

    disks: int
    nodes: int = 0

    def covers(self, other: Losses) -> bool:
        """Return whether these are at least the other's."""
        return self.disks >= other.disks and self.nodes >= other.nodes

    def __str__(self) -> str:
        return "nothing: it is lost" if self.disks < 0 else f"{self.disks} disks or {self.nodes} machines"


class _Stripe(NamedTuple):
    """Each set of drives is a bit mask."""

    map_drives: int
    block_drives: list[int]
    needed: int

    def survives(self, lost: int) -> bool:
        return bool(self.map_drives & ~lost) and sum(bool(it & ~lost) for it in self.block_drives) >= self.needed


class Census:
    """Reads the drives of a site, including those that are pulled."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._scanner = DiskCensus()
        self._is_map: dict[Multihash, bool] = {}
        self._blocks: dict[CID, list[Multihash]] = {}

    def survival(self, roots: Iterable[CID]) -> dict[CID, Losses]:
        """Return what each DAG survives now."""
        drives = [(it.machine, it.path / FOLDER) for it in self._site.drives]
        drives += [(it.name, it.node.data_dir) for it in self._site.machines]  # a node without disks has blocks there
        disks = [self._scanner.disk(folder, str(folder), disks=()) for _, folder in drives]
        holders: dict[Multihash, int] = {}
        for number, disk in enumerate(disks):
            for block in disk.blocks:
                holders[block] = holders.get(block, 0) | 1 << number
        stripes: dict[Multihash, list[_Stripe]] = {}
        for cid in self._maps(disks):
            for found in count_stripes(disks, [cid]).stripes:
                stripe = _Stripe(holders[cid.multihash], [holders.get(it, 0) for it in found.places], len(found.leaves))
                for leaf in found.leaves:
                    stripes.setdefault(leaf, []).append(stripe)
        of_drives = _loss_sets([1 << number for number in range(len(drives))])
        of_machines = _loss_sets([
            sum(1 << number for number, (machine, _) in enumerate(drives) if machine == name)
            for name in dict(drives)
        ])

        def survived(blocks: Sequence[Multihash], loss_sets: list[tuple[int, int]]) -> int:
            for count, lost in loss_sets:
                gone = (block for block in blocks if not holders.get(block, 0) & ~lost)
                if not all(any(it.survives(lost) for it in stripes.get(block, ())) for block in gone):
                    return count - 1
            return MOST_LOSSES

        blocks = {root: self._blocks_of(root, disks) for root in roots}
        return {root: Losses(survived(it, of_drives), survived(it, of_machines)) for root, it in blocks.items()}

    def _maps(self, disks: Sequence[Disk]) -> set[CID]:
        for disk in disks:
            for block in disk.blocks.keys() - self._is_map.keys():
                with contextlib.suppress(FileNotFoundError), disk.blocks[block].open("rb") as file:
                    self._is_map[block] = file.read(len(_MAP_START)) == _MAP_START
        return {CID(DAG_JSON, block) for disk in disks for block in disk.blocks if self._is_map.get(block)}

    def _blocks_of(self, root: CID, disks: Sequence[Disk]) -> list[Multihash]:
        if root not in self._blocks:
            try:
                counted = count_root(disks, root)
            except errors.Malformed:  # a branch is on no drive
                return [b""]
            if not all(counted.branches.values()):
                return counted.lost
            self._blocks[root] = [*counted.branches, *counted.leaves]
        return self._blocks[root]


def _loss_sets(domains: Sequence[int]) -> list[tuple[int, int]]:
    """Return the size and the drives of each set of failure domains, the smallest first."""
    return [(count, sum(it)) for count in range(MOST_LOSSES + 1) for it in itertools.combinations(domains, count)]
