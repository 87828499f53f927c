"""Keeps the blocks that one node has of a stripe on different disks.

A *group* is those blocks, in the stripe's order. Each goes to the first disk of its shard's order among those that the
earlier ones have used least, as `core/stripes/placement.py` does with members.
"""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.store.age_clock import stamp_ns
from p2pfs.store.blocks.base import check_block
from p2pfs.store.blocks.disk import DiskStore
from p2pfs.store.disks.disk import Disk
from p2pfs.store.disks.disk_queue import DiskStalled
from p2pfs.store.disks.disk_set import MIN_FREE_BYTES, DiskSet
from p2pfs.store.disks.multi_store import MultiDiskStore
from p2pfs.store.disks.rebalance import Rebalancer

LOOKUPS_PER_JOB = 64
"""Few enough that a hard disk finishes them within `disk_timeout`."""


class Placed(NamedTuple):
    """The result of storing a block of a stripe."""

    disk: str
    token: int | None
    """As from `BlockStore.put`."""


class Arranged(NamedTuple):
    """The result of `StripeDisks.arrange`."""

    written_bytes: int
    is_settled: bool


class StripeDisks:
    """Places, finds and moves the blocks of stripes on a node with several disks. Thread-safe; calls block."""

    def __init__(self, disks: DiskSet, store: MultiDiskStore) -> None:
        self._disks = disks
        self._store = store
        self._rebalancer = Rebalancer(disks, store)

    def holders(self, block: Multihash) -> list[Disk]:
        """Return the readable disks whose index lists the block. Only a disk with an incomplete index is accessed."""
        return [disk for disk in self._disks.readable() if (store := disk.store) and (
            block in store.index or (not store.index.is_complete and _lookup(disk, [block], False))
        )]

    def locate(self, blocks: Sequence[Multihash], renew: bool) -> list[list[str]]:
        """Return the ids of the disks that have each block's file."""
        found: dict[Multihash, list[str]] = {block: [] for block in blocks}
        for disk in self._disks.readable():
            if (store := disk.store) is not None:
                listed = [block for block in found if not store.index.is_complete or block in store.index]
                for block in _lookup(disk, listed, renew):
                    found[block].append(disk.id)
        return [found[block] for block in blocks]

    def put(self, block: Multihash, data: memoryview, earlier: Sequence[Multihash], is_verified: bool) -> Placed:
        """Store one copy of a block, given the earlier ones of its group. Raises NoSpace, Corrupt, TooBig."""
        check_block(block, data, is_verified)
        copy, stamp = memoryview(bytes(data)), stamp_ns()  # a stalled job must not read the caller's buffer later
        reason: object = "see `p2pfs-cli disk ls`"
        for disk in self._candidates(block, list(self._targets(earlier).values())):
            try:
                (result,) = disk.submit(lambda it: it.put_many([(block, copy)], True, mtime_ns=stamp)).result()
            except DiskStalled:
                continue
            except errors.P2pfsError as error:
                result = error
            if not isinstance(result, errors.P2pfsError):
                return Placed(disk.id, None if result is None else stamp)
            reason = result
        raise errors.NoSpace(f"no disk took the block: {reason}")

    def _candidates(self, block: Multihash, taken: list[Disk]) -> list[Disk]:
        def is_full(disk: Disk) -> bool:
            return disk.free_bytes < MIN_FREE_BYTES and not (disk.store and block in disk.store.index)

        return sorted(self._disks.ranked(shard_of(block)), key=lambda disk: (is_full(disk), taken.count(disk)))

    def _targets(self, group: Sequence[Multihash]) -> dict[Multihash, Disk]:
        targets: dict[Multihash, Disk] = {}
        for block in group:
            if candidates := self._candidates(block, list(targets.values())):
                targets[block] = candidates[0]
        if len({*targets.values()}) == len(targets):
            return targets
        # Among full disks, a move to a preferred disk can leave another block no disk of its own.
        return max(targets, self._targets_without_moves(list(targets)), key=lambda it: len({*it.values()}))

    def _targets_without_moves(self, group: Sequence[Multihash]) -> dict[Multihash, Disk]:
        targets: dict[Multihash, Disk] = {}
        for block in group:
            holders = set(self.holders(block)).difference(targets.values())
            if disk := next((it for it in self._candidates(block, []) if it in holders), None):
                targets[block] = disk
        for block in group:
            if block not in targets and (candidates := self._candidates(block, list(targets.values()))):
                targets[block] = candidates[0]
        return targets

    def is_arranged(self, group: Sequence[Multihash], others: Sequence[Multihash]) -> bool:
        """Return whether each block of a group is on its disk alone, and none of the `others` on a draining disk."""
        return all(self.holders(block) in ([], [disk]) for block, disk in self._targets(group).items()) and all(
            disk.is_writable for block in others for disk in self.holders(block)
        )

    def arrange(
        self, groups: Sequence[Sequence[Multihash]], copies: Mapping[Multihash, int], cutoff_ns: int
    ) -> Arranged:
        """Put the blocks of the groups on their disks. Then remove the other copies of the blocks in `copies`.

        `groups` must include every group of those blocks, and `copies` says on how many disks each is needed as a
        replica. A copy on a disk in use is removed only if it was not renewed since `cutoff_ns`, and no block of
        the groups is missing: until that is rebuilt, the others may be spread better than on their new disks.
        """
        keep: dict[Multihash, set[Disk]] = collections.defaultdict(set)
        for group in groups:
            for block, disk in self._targets(group).items():
                keep[block].add(disk)
        for block, count in copies.items():
            keep[block].update(self._candidates(block, [])[:count])
            if not keep[block]:  # it belongs on another node, so it only has to leave a draining disk
                writable = [disk for disk in self.holders(block) if disk.is_writable]
                keep[block].update(writable or self._candidates(block, [])[:1])
        held = {block: holders for block in keep if (holders := self.holders(block))}
        written = sum(
            self._rebalancer.copy(block, holders, keep[block].difference(holders)) for block, holders in held.items()
        )
        if not all(keep[block] and keep[block].issubset(self.holders(block)) for block in held):
            return Arranged(written, False)
        if not all(block in held for group in groups for block in group):
            cutoff_ns = 0
        removed = [
            self._rebalancer.keep_only(block, held[block], keep[block], cutoff_ns) for block in copies if block in held
        ]
        return Arranged(written, all(removed))


def _lookup(disk: Disk, blocks: Sequence[Multihash], renew: bool) -> list[Multihash]:
    """Return the blocks whose files the disk has. A disk that fails or stalls has no more."""
    def existing(batch: Sequence[Multihash], store: DiskStore) -> list[Multihash]:
        return [block for block in batch if store.has(block, renew)]

    found: list[Multihash] = []
    with contextlib.suppress(DiskStalled, errors.NoSpace, errors.Refused):
        for first in range(0, len(blocks), LOOKUPS_PER_JOB):
            found += disk.submit(functools.partial(existing, blocks[first : first + LOOKUPS_PER_JOB])).result()
    return found
