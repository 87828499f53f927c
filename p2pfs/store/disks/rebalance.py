"""Moves and copies blocks between the disks of one node, until each is on the disks where it belongs."""

from __future__ import annotations

import collections
import contextlib
import logging
import math
from collections.abc import Collection, Iterator
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.store.blocks import direct_io
from p2pfs.store.disks.disk_queue import DiskStalled
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.disks.multi_store import MultiDiskStore
from p2pfs.store.disks.registry import DRAINED, DRAINING

log = logging.getLogger(__name__)

_FAILURES = (DiskStalled, errors.P2pfsError)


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
    is_settled: bool
    """False if some blocks wait for free space, or for a disk."""
    has_unpinned: bool = False
    """Whether blocks were left alone because no pin needs them. They may be garbage, or belong to a running store."""


class Rebalancer:
    """Plans and executes moves. Thread-safe; calls block.

    A copy is removed only after the others were read back or written, and only if its lease was not renewed meanwhile.
    """

    has_waited = False
    """Whether `move` has left a copy in place because of its cutoff."""

    def __init__(self, disks: DiskSet, store: MultiDiskStore) -> None:
        self._disks = disks
        self._store = store

    def _capped(self, copies: int) -> int:
        return max(1, min(copies, self._disks.active_count()))

    def occupied_shards(self) -> set[int]:
        """Return the shards that may have blocks."""
        return set().union(*map(self._store.occupied_on, self._disks.disks))

    def plan(self, shard: int) -> ShardPlan:
        """Compare a shard's blocks with where they belong. Only those that a pin needs get more copies."""
        ranked = self._disks.ranked(shard)
        readable = set(self._disks.readable())
        moves: list[Move] = []
        short, single, is_settled, has_unpinned = 0, 0, True, False
        for disks, wanted, blocks in self._groups(shard, ranked):
            available = readable.intersection(disks)
            removable = {it for it in available if not it.fault}
            if not wanted:
                is_settled &= all(disk.is_writable for disk in available)
                continue
            move = Move(blocks[0], disks, wanted)
            is_regular = {*ranked[:wanted]} == removable and len(available) >= wanted
            if is_regular and not self._improves(move, removable):
                continue
            replicas = self._disks.replicated(shard, blocks)
            if replicas:
                moves += [move._replace(block=it) for it in replicas] if self._improves(move, removable) else []
                short += len(replicas) * (len(available) < wanted)
                single += len(replicas) * (len(available) == 1 < wanted)
                is_settled &= is_regular
            if unpinned := set(blocks).difference(replicas):
                has_unpinned = True
                move = move._replace(copies=self._capped(min(len(available), len(ranked))), is_replica=False)
                if not all(disk.is_writable for disk in available):
                    moves += [move._replace(block=it) for it in unpinned] if self._improves(move, removable) else []
                    is_settled = False
        return ShardPlan(moves, short, single, is_settled, has_unpinned)

    def _candidates(self, move: Move, holders: Collection[Disk]) -> list[Disk]:
        disks = self._disks.preferred(shard_of(move.block), holders)
        return disks if move.is_replica else sorted(disks, key=lambda it: it not in holders)

    def _improves(self, move: Move, removable: set[Disk]) -> bool:
        targets = {*self._candidates(move, move.holders)[: move.copies]}
        return bool(len(targets) == move.copies and removable - targets) or not targets.issubset(move.holders)

    def _groups(self, shard: int, ranked: list[Disk]) -> Iterator[tuple[tuple[Disk, ...], int, list[Multihash]]]:
        """Group a shard's blocks by the disks that have them and the copies they need, which are 0 in a stripe."""
        wanted, exceptions = self._capped(self._disks.copies(shard).target), self._disks.exceptions(shard)
        is_simple = ranked and not ranked[0].fill.pressure() and max(wanted, *exceptions.values(), 1) == 1
        for disks, blocks in self._by_holders(shard, ranked[0] if is_simple else None).items():
            if not exceptions:
                yield disks, wanted, list(blocks)
                continue
            by_copies: dict[int, list[Multihash]] = collections.defaultdict(list)
            for block in blocks:
                by_copies[exceptions.get(block, wanted)].append(block)
            yield from ((disks, count and self._capped(count), it) for count, it in by_copies.items())

    def _by_holders(self, shard: int, only_target: Disk | None) -> dict[tuple[Disk, ...], Collection[Multihash]]:
        """Group a shard's blocks by the disks that have them. The result is empty if only `only_target` has any."""
        held = {
            disk: blocks for disk in self._disks.disks
            if disk is not only_target and (blocks := self._store.indexed_on(disk, shard))
        }
        if held and only_target is not None:
            held[only_target] = self._store.indexed_on(only_target, shard)
        groups: dict[tuple[Disk, ...], set[Multihash]] = {(): set().union(*held.values())}
        for disk, blocks in held.items():
            groups = {
                holders: part for disks, group in groups.items()
                for holders, part in (((*disks, disk), group & blocks), (disks, group - blocks)) if part
            }
        return {disks: group for disks, group in groups.items() if group}

    def move(self, move: Move, cutoff_ns: float = math.inf) -> int:
        """Copy a block to the disks where it belongs, and remove it from the others. Return the bytes written.

        A copy on a disk in use stays where it is if it was renewed after `cutoff_ns`.
        """
        (block, holders, wanted, _), buffer = move, direct_io.new_buffer()
        tokens = {disk: token for disk in holders if (token := _token(disk, block)) is not None}
        candidates = self._candidates(move, tokens)
        targets = [disk for disk, token in tokens.items() if token > cutoff_ns and disk.is_writable]
        can_wait = len(tokens) >= wanted and all(disk.is_writable for disk in tokens)
        if not set(targets).issubset(candidates[:wanted]):
            self.has_waited = True
            if can_wait:
                return 0
        data = self._read(block, holders, buffer)
        if data is None:
            return 0
        written = 0
        for disk in [it for it in candidates if it not in targets]:
            if len(targets) < wanted:
                with contextlib.suppress(*_FAILURES):
                    written += 0 if disk in tokens else self._ensure_copy(disk, block, data, buffer)
                    targets.append(disk)
        surplus = [disk for disk in tokens if disk not in targets and not disk.fault]
        # Existing copies are renewed only before a removal. Otherwise the retries of a move that cannot complete would
        # keep garbage from ever being collected.
        if surplus and len(targets) >= wanted:
            with contextlib.suppress(*_FAILURES):
                for disk in targets:
                    written += self._ensure_copy(disk, block, data, buffer) if disk in tokens else 0
                self._store.note_move(block)
                for disk in surplus:
                    self._store.discard_from(disk, block, tokens[disk])
        return written

    def copy(self, block: Multihash, holders: Collection[Disk], targets: Collection[Disk]) -> int:
        """Copy a block to those of these disks that take it, and return the bytes written."""
        written, buffer = 0, direct_io.new_buffer()
        if targets and (data := self._read(block, holders, buffer)) is not None:
            for disk in targets:
                with contextlib.suppress(*_FAILURES):
                    written += self._ensure_copy(disk, block, data, buffer)
        return written

    @staticmethod
    def is_removable(disk: Disk, block: Multihash, cutoff_ns: int) -> bool:
        """Return whether `keep_only` would remove this copy."""
        return not disk.is_writable or (_token(disk, block) or 0) <= cutoff_ns

    def keep_only(self, block: Multihash, holders: Collection[Disk], targets: Collection[Disk], cutoff_ns: int) -> bool:
        """Verify the copies on `targets`, and remove the others. Returns False if some are left.

        A copy on a disk in use stays if it was renewed after `cutoff_ns`.
        """
        tokens = {disk: _token(disk, block) for disk in holders if disk not in targets and not disk.fault}
        old = {disk: it for disk, it in tokens.items() if it is not None and (it <= cutoff_ns or not disk.is_writable)}
        buffer = direct_io.new_buffer()
        if not old or (data := self._read(block, holders, buffer)) is None:
            return not tokens
        try:
            for disk in targets:
                self._ensure_copy(disk, block, data, buffer)
        except _FAILURES:
            return False
        self._store.note_move(block)
        return sum(self._store.discard_from(disk, block, token) for disk, token in old.items()) == len(tokens)

    def _read(self, block: Multihash, holders: Collection[Disk], buffer: memoryview) -> memoryview | None:
        for disk in sorted(holders, key=lambda it: not it.is_readable):
            try:
                return memoryview(bytes(buffer[: self._store.read_from(disk, block, buffer)]))
            except errors.Corrupt as error:
                metrics.BLOCKS_CORRUPT.inc()
                log.warning("%s", error)
            except _FAILURES:
                continue
        return None

    def _ensure_copy(self, disk: Disk, block: Multihash, data: memoryview, buffer: memoryview) -> int:
        """Write the block, or renew and verify an existing copy. Return the bytes written."""
        def put() -> bool:
            return disk.submit(lambda store: store.put(block, data, is_verified=True)).result() is not None

        if put():
            return len(data)
        try:
            self._store.read_from(disk, block, buffer)
        except errors.Corrupt as error:
            if error.is_in_place or not put():
                raise
            return len(data)
        return 0

    def mark_drained(self) -> None:
        """Mark the draining disks that a listing shows to be empty. Raises NoSpace, Busy, Refused."""
        for disk in self._disks.disks[1:]:
            store = disk.store
            if store is not None and disk.mode == DRAINED and store.usage().blocks:  # a write that began earlier
                self._disks.registry.update(disk.id, mode=DRAINING)
            if store is not None and disk.mode == DRAINING and disk.is_readable and store.index.totals() == (0, 0):
                with contextlib.suppress(DiskStalled):
                    if not disk.submit(lambda it: it.recount(), is_long=True).result().blocks and disk.mode == DRAINING:
                        self._disks.registry.update(disk.id, mode=DRAINED)
                        log.info("the disk %s is drained, and can be removed", disk.path)


def _token(disk: Disk, block: Multihash) -> int | None:
    try:
        info = disk.submit(lambda store: store.stat_block(block)).result()
    except _FAILURES:
        return None
    return info and info.token
