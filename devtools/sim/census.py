"""What content survives, from the block files alone: it tries every set of lost drives and machines."""

import itertools
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from devtools.sim.drives import Drive
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash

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


class Stripe(NamedTuple):
    """A stripe, and the block of the map that lists it."""

    map_block: Multihash
    leaves: tuple[Multihash, ...]
    parity: tuple[Multihash, ...]
    cut: tuple[Multihash, ...]
    """The leaf, if `leaves` are its pieces."""


class Census:
    """Knows every block that was ever written. Drives count whether they are mounted or not."""

    def __init__(self, drives: list[Drive]) -> None:
        """The caller keeps the list current."""
        self.drives = drives
        self._small: dict[Multihash, bytes] = {}
        """The content of the blocks that may have links."""
        self._stripes: dict[Multihash, list[Stripe]] = {}
        """By leaf."""

    def add(self, drive: Drive, block: Multihash) -> None:
        """Note a new block file."""
        if drive.blocks[block] <= 65536 and block not in self._small:
            self._small[block] = data = drive.read(block)
            for stripe in self._stripes_in(block) if data.startswith(_MAP_START) else ():
                for leaf in stripe.cut or stripe.leaves:
                    self._stripes.setdefault(leaf, []).append(stripe)

    def read(self, block: Multihash) -> bytes:
        """Return a block's content, or nothing if no drive has it."""
        return next((it.read(block) for it in self.drives if block in it.blocks), b"")

    def _stripes_in(self, map_block: Multihash) -> Iterator[Stripe]:
        for row in json.loads(self._small[map_block])["stripes"]:
            leaves, cut = (link for link, _ in row["leaves"]), [row["cut"]] if "cut" in row else []
            yield Stripe(map_block, _hashes(leaves), _hashes(row["parity"]), _hashes(cut))

    def blocks_of(self, root: CID) -> list[Multihash]:
        """Return the blocks of a DAG. Raises KeyError if a branch was never written."""
        blocks = dag.walk(lambda cid: self._small[cid.multihash], root, 0)
        return [it.cid.multihash for it in blocks if not it.cid.is_identity]

    def blocks_of_map(self, map_block: Multihash) -> Iterator[Multihash]:
        """Yield everything that a stripe map keeps."""
        yield map_block
        for stripe in self._stripes_in(map_block):
            yield from (*stripe.leaves, *stripe.parity)
        for child in _hashes(json.loads(self._small[map_block])["maps"]):
            yield from self.blocks_of_map(child)

    def maps_of(self, leaves: Iterable[Multihash]) -> set[Multihash]:
        """Return the blocks of all maps, live or not, that have a stripe with one of these leaves."""
        return {stripe.map_block for leaf in leaves for stripe in self._stripes.get(leaf, ())}

    def survival(self, blocks: Sequence[Multihash], with_parity: bool = True) -> Losses:
        """Return what content with these blocks survives now."""
        of_drives = [1 << number for number in range(len(self.drives))]
        of_machines: dict[str, int] = {}
        for drive, bit in zip(self.drives, of_drives, strict=True):
            of_machines[drive.machine] = of_machines.get(drive.machine, 0) | bit
        by_leaf = self._stripes if with_parity else {}
        stripes = {stripe for block in blocks for stripe in by_leaf.get(block, ())}
        involved = {*blocks, *(it for stripe in stripes for it in (stripe.map_block, *stripe.leaves, *stripe.parity))}
        holders = {
            block: sum(bit for drive, bit in zip(self.drives, of_drives, strict=True) if block in drive.blocks)
            for block in involved
        }

        def can_rebuild(stripe: Stripe, left: int) -> bool:
            count = sum(bool(holders[it] & left) for it in (*stripe.leaves, *stripe.parity))
            return bool(holders[stripe.map_block] & left) and count >= len(stripe.leaves)

        def survived(domains: Sequence[int]) -> int:
            for count in range(MOST_LOSSES + 1):
                for left in (~sum(it) for it in itertools.combinations(domains, count)):
                    gone = (block for block in blocks if not holders[block] & left)
                    if not all(any(can_rebuild(it, left) for it in by_leaf.get(block, ())) for block in gone):
                        return count - 1
            return MOST_LOSSES

        return Losses(survived(of_drives), survived([*of_machines.values()]))

    def describe(self, blocks: Sequence[Multihash]) -> str:
        """Say where these blocks and their stripes are."""
        def places(block: Multihash) -> str:
            return f"{short(block)} on {' '.join(it.name for it in self.drives if block in it.blocks) or 'nothing'}"

        stripes = dict.fromkeys(stripe for block in blocks for stripe in self._stripes.get(block, ()))
        return "\n".join([
            *(f"  block {places(it)}" for it in blocks),
            *(f"  map {places(it.map_block)}: {', '.join(map(places, it.leaves + it.parity))}" for it in stripes),
        ])


def short(block: Multihash) -> str:
    """Return the start of a block's file name."""
    return block[2:5].hex()


def _hashes(links: Iterable[dict[str, str]]) -> tuple[Multihash, ...]:
    return tuple(CID.parse(it["/"]).multihash for it in links)
