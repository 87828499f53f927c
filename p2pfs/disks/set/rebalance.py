"""Copies replicas to the disks of this node on which they belong, and proposes to remove them from the others."""

import collections
import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from p2pfs.disks.blocks.store_interface import BlockStat
from p2pfs.disks.index.dirty_blocks import DirtyBlocks, Scope
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.set.disk_copies import (
    Copy,
    copy_blocks,
    copy_contents,
    held_by,
    indexed_on,
    occupied_on,
    stat_all_on,
    stat_on,
    surplus_of,
)
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.disks.set.registry import DRAINED, DRAINING
from p2pfs.formats.ipld.multihash import Multihash, shard_of

log = logging.getLogger(__name__)

MAX_OPEN_BLOCKS = 32
"""The most blocks of a shard that are planned again one by one."""
BATCH_BYTES = 256 * 1024
"""Small blocks are moved together, until they have this size."""

Among = int | Collection[Multihash]
"""A shard, or some blocks of any shards."""
Held = Callable[[Disk], set[Multihash]]
Filter = Callable[[Collection[Multihash], Container[Multihash]], Collection[Multihash]]


class Needs(Protocol):
    """What the pins ask of the blocks. Any thread may call these."""

    def exceptions(self, among: Among) -> Mapping[Multihash, int]:
        """Return the blocks that need other numbers than `DiskSet.copies`; 0 for those that `stripe_disks.py` moves."""

    def replicated(self, blocks: Collection[Multihash], exceptions: Container[Multihash]) -> Collection[Multihash]:
        """Return those of the blocks of which a pin needs replicas."""


class Move(NamedTuple):
    """A block that can be placed better now."""

    block: Multihash
    holders: tuple[Disk, ...]
    copies: int
    """On how many disks it belongs."""
    is_replica: bool = True
    """False if no pin needs replicas of it, so that it only leaves the disks that take no blocks."""


class ShardPlan(NamedTuple):
    """The moves and copies that a shard still needs, according to the indexes."""

    moves: list[Move]
    short_blocks: int
    """The number of blocks that are on fewer disks than they should be."""
    single_blocks: int
    """The number of those that are on only one disk."""
    is_in_place: bool
    """False if some blocks wait for free space, or for a disk."""
    has_unpinned: bool = False
    """Whether blocks were left alone because no pin needs them. They may be garbage, or belong to a running store."""
    open_blocks: set[Multihash] | None = None
    """The blocks that have a move or are out of place. None if they are too many."""
    needs_retry: bool = True
    """False if they are on every disk that there is, so that only a change of the disks can help."""


class Moved(NamedTuple):
    """The result of `Rebalancer.move`."""

    written_bytes: int
    surplus: list[Proposal]
    waiting: set[int]
    """The shards in which a copy was left on the wrong disk because it is newer than the cutoff."""


class _Moving:
    """The progress of a move. A copy that could not be removed yet keeps its place."""

    def __init__(self, move: Move, holders: Mapping[Disk, BlockStat], candidates: list[Disk], cutoff_ns: int) -> None:
        self.block, self.holders, self._copies = move.block, holders, move.copies
        self.written: dict[Disk, int] = {}
        self._kept = [disk for disk, it in holders.items() if it.token > cutoff_ns and disk.is_writable]
        self.has_waited = not set(self._kept).issubset(candidates[: move.copies])
        if self.has_waited and len(holders) >= move.copies and all(disk.is_writable for disk in holders):
            self._kept = list(holders)
        self._candidates = [it for it in candidates if it not in self._kept]

    @property
    def _missing(self) -> int:
        return self._copies - len(self._kept) - len(self.written)

    def next_targets(self) -> list[Disk]:
        """Take as many candidates as copies are missing, and return those that lack the block."""
        targets: list[Disk] = []
        while self._candidates and len(targets) < self._missing:
            disk = self._candidates.pop(0)
            (self._kept if disk in self.holders else targets).append(disk)
        return targets

    def surplus(self) -> list[Proposal]:
        """Return the old copies, if there are enough others."""
        targets = [*self._kept, *self.written]
        return [] if self._missing > 0 else surplus_of(self.block, self.holders, targets, self.written)


class Rebalancer:
    """Plans moves, and makes their new copies. Thread-safe; calls block."""

    def __init__(self, disks: DiskSet, needs: Needs) -> None:
        self._disks = disks
        self._needs = needs
        self._first_disks: dict[int, list[Disk]] = {}

    def _capped(self, copies: int) -> int:
        return max(1, min(copies, self._disks.active_count()))

    def occupied_shards(self) -> set[int]:
        """Return the shards that may have blocks."""
        return set().union(*map(occupied_on, self._disks.disks))

    def plan(self, shard: int) -> ShardPlan:
        """Compare the blocks of a shard with where they belong. Only those that a pin needs get more copies."""
        blocks_on = functools.partial(indexed_on, shard=shard)
        return self._plan(shard, blocks_on, self._needs.exceptions(shard), self._needs.replicated)

    def plans(self, scope: Scope) -> dict[int, ShardPlan]:
        """Like `plan`, for several shards or parts of them."""
        def plan_some(shard: int, blocks: set[Multihash]) -> ShardPlan:
            own = {it: exceptions[it] for it in blocks if it in exceptions}
            return self._plan(shard, lambda disk: blocks & held.get(disk, set()), own, replicated)

        def replicated(blocks: Collection[Multihash], _: Container[Multihash]) -> Collection[Multihash]:
            return [it for it in blocks if it in all_replicated()]

        all_replicated = functools.cache(lambda: set(self._needs.replicated(single, exceptions)))
        single = set[Multihash]().union(*filter(None, scope.values()))
        exceptions = self._needs.exceptions(single)
        held = {disk: held_by(disk, single) for disk in self._disks.disks if single}
        return {shard: self.plan(shard) if it is None else plan_some(shard, it) for shard, it in scope.items()}

    def moves_of(self, blocks: Collection[Multihash]) -> list[Move]:
        """Return the moves of some blocks, in the order in which `move` takes them from the end."""
        (dirty := DirtyBlocks()).update(blocks)
        moves = {move.block: move for plan in self.plans(dirty.take()).values() for move in plan.moves}
        return [moves[it] for it in blocks if it in moves][::-1]

    def lacking(self, blocks: Collection[Multihash]) -> list[Multihash]:
        """Return those of the blocks that one of their shard's first disks lacks. This is much quicker than a plan."""
        held = {disk: held_by(disk, blocks) for disk in self._disks.disks}
        for shard in set(map(shard_of, blocks)) - self._first_disks.keys():
            self._first_disks[shard] = self._disks.ranked(shard)[: self._disks.copies(shard).target]
        return [it for it in blocks if any(it not in held.get(disk, ()) for disk in self._first_disks[shard_of(it)])]

    def copy(self, moves: list[Move], contents: Mapping[Multihash, bytes | memoryview]) -> int:
        """Make only the new copies of these moves, from verified contents. Returns the bytes written."""
        targets = {it: self._candidates(it, it.holders)[: it.copies] for it in reversed(moves)}
        held = {disk: held_by(disk, [it.block for it in moves]) for disk in set[Disk]().union(*targets.values())}
        copies = [Copy(it.block, (), [disk for disk in to if it.block not in held[disk]]) for it, to in targets.items()]
        return sum(sum(it.values()) for it in copy_contents(copies, contents).values())

    def _plan(self, shard: int, blocks_on: Held, exceptions: Mapping[Multihash, int], replicated: Filter) -> ShardPlan:
        ranked = self._disks.ranked(shard)
        readable = set(self._disks.readable())
        moves: list[Move] = []
        short, single, out_of_place, has_unpinned = 0, 0, set[Multihash](), False
        everywhere: set[Multihash] = set()
        for disks, wanted, blocks in self._groups(shard, blocks_on, ranked, exceptions):
            available = readable.intersection(disks)
            removable = {it for it in available if not it.fault}
            if not wanted:
                out_of_place.update(() if all(disk.is_writable for disk in available) else blocks)
                continue
            move = Move(blocks[0], disks, wanted)
            is_on_first_disks = {*ranked[:wanted]} == removable and len(available) >= wanted
            if is_on_first_disks and not self._improves(move, removable):
                continue
            replicas = replicated(blocks, exceptions)
            if replicas:
                moves += [move._replace(block=it) for it in replicas] if self._improves(move, removable) else []
                short += len(replicas) * (len(available) < wanted)
                single += len(replicas) * (len(available) == 1 < wanted)
                out_of_place.update(() if is_on_first_disks else replicas)
                everywhere.update(replicas if {*ranked} == removable and len(ranked) < wanted else ())
            if unpinned := set(blocks).difference(replicas):
                has_unpinned = True
                move = move._replace(copies=self._capped(min(len(available), len(ranked))), is_replica=False)
                if not all(disk.is_writable for disk in available):
                    moves += [move._replace(block=it) for it in unpinned] if self._improves(move, removable) else []
                    out_of_place |= unpinned
        open_blocks = out_of_place.union(it.block for it in moves)
        few = open_blocks if len(open_blocks) <= MAX_OPEN_BLOCKS else None
        needs_retry = bool(moves or out_of_place - everywhere)
        return ShardPlan(moves, short, single, not out_of_place, has_unpinned, few, needs_retry)

    def _candidates(self, move: Move, holders: Collection[Disk]) -> list[Disk]:
        disks = self._disks.preferred(shard_of(move.block), holders)
        return disks if move.is_replica else sorted(disks, key=lambda it: it not in holders)

    def _improves(self, move: Move, removable: set[Disk]) -> bool:
        targets = {*self._candidates(move, move.holders)[: move.copies]}
        return bool(len(targets) == move.copies and removable - targets) or not targets.issubset(move.holders)

    def _groups(
        self, shard: int, blocks_on: Held, ranked: list[Disk], exceptions: Mapping[Multihash, int]
    ) -> Iterator[tuple[tuple[Disk, ...], int, list[Multihash]]]:
        """Group a shard's blocks by the disks that have them and the copies they need, which are 0 in a stripe."""
        wanted = self._capped(self._disks.copies(shard).target)
        is_simple = ranked and not ranked[0].fill.pressure() and max(wanted, *exceptions.values(), 1) == 1
        for disks, blocks in self._by_holders(blocks_on, ranked[0] if is_simple else None).items():
            if not exceptions:
                yield disks, wanted, list(blocks)
                continue
            by_copies: dict[int, list[Multihash]] = collections.defaultdict(list)
            for block in blocks:
                by_copies[exceptions.get(block, wanted)].append(block)
            yield from ((disks, count and self._capped(count), it) for count, it in by_copies.items())

    def _by_holders(self, blocks_on: Held, only_target: Disk | None) -> dict[tuple[Disk, ...], Collection[Multihash]]:
        """Group a shard's blocks by the disks that have them. The result is empty if only `only_target` has any."""
        held = {disk: blocks for disk in self._disks.disks if disk is not only_target and (blocks := blocks_on(disk))}
        if held and only_target is not None:
            held[only_target] = blocks_on(only_target)
        groups: dict[tuple[Disk, ...], set[Multihash]] = {(): set().union(*held.values())}
        for disk, blocks in held.items():
            groups = {
                holders: part for disks, group in groups.items()
                for holders, part in (((*disks, disk), group & blocks), (disks, group - blocks)) if part
            }
        return {disks: group for disks, group in groups.items() if group}

    def move(self, pending: list[Move], max_blocks: int, cutoff_ns: int) -> Moved:
        """Take a batch from `pending`, which other threads may share, and copy it to the disks where it belongs."""
        batch = self._take(pending, max_blocks, cutoff_ns)
        while copies := [Copy(it.block, it.holders, targets) for it in batch if (targets := it.next_targets())]:
            written = copy_blocks(copies)
            for it in batch:
                it.written |= written.get(it.block, {})
        return Moved(
            sum(size for it in batch for size in it.written.values()), [old for it in batch for old in it.surplus()],
            {shard_of(it.block) for it in batch if it.has_waited},
        )

    def _take(self, pending: list[Move], max_blocks: int, cutoff_ns: int) -> list[_Moving]:
        stats: dict[Disk, dict[Multihash, BlockStat]] = collections.defaultdict(dict)
        packed: dict[Disk, list[Multihash]] = collections.defaultdict(list)
        moves, size = list[Move](), 0
        while len(moves) < max_blocks and size < BATCH_BYTES:
            try:
                moves.append(move := pending.pop())
            except IndexError:
                break
            sizes = [0]
            for disk in move.holders:
                if (store := disk.store) and (place := store.index.place(move.block)):
                    packed[disk].append(move.block)
                    sizes.append(place.size)
                elif info := stat_on(disk, move.block):
                    stats[disk][move.block] = info
                    sizes.append(info.size)
            size += max(sizes)
        for disk, blocks in packed.items():
            stats[disk] |= stat_all_on(disk, blocks)
        holders = {it: {disk: info for disk in it.holders if (info := stats[disk].get(it.block))} for it in moves}
        return [_Moving(move, it, self._candidates(move, it), cutoff_ns) for move, it in holders.items()]

    def mark_drained(self) -> None:
        """Mark the draining disks that a listing shows to be empty. Raises NoSpace, Busy, Refused."""
        for disk in self._disks.disks[1:]:
            store = disk.store
            if store is not None and disk.mode == DRAINED and store.usage().blocks:  # a write that began earlier
                self._disks.registry.update(disk.id, mode=DRAINING)
            if store is not None and disk.mode == DRAINING and disk.is_readable and store.index.totals() == (0, 0):
                with contextlib.suppress(DiskStalled):
                    blocks = disk.submit(lambda it: it.recount(), is_long=True).result().blocks
                    if not blocks and not store.index.packs.doubted and disk.mode == DRAINING:
                        self._disks.registry.update(disk.id, mode=DRAINED)
                        log.info("the disk %s is drained, and can be removed", disk.path)


def repairs(moves: Sequence[Move]) -> list[Move]:
    """Return the moves of blocks that lack a copy. They must not wait for a drain or for removals."""
    return [it for it in moves if sum(disk.is_readable for disk in it.holders) < it.copies]
