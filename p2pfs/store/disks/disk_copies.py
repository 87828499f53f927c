"""The first half of a move between the disks of a node: the new copies, and the proposal to remove the old ones."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Collection, Mapping
from operator import methodcaller
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.repair.removal import Proposal
from p2pfs.store.disks.disk_queue import DiskStalled
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.disks.multi_store import MultiDiskStore


class Copy(NamedTuple):
    """A block that is to be copied from one of its holders to all targets."""

    block: Multihash
    holders: Collection[Disk]
    targets: Collection[Disk]


def copy_blocks(store: MultiDiskStore, copies: Collection[Copy]) -> dict[Multihash, dict[Disk, int]]:
    """Return for each block the targets that have a verified copy now, with the bytes that were written to each.

    A disk writes its blocks in one job.
    """
    contents: dict[Multihash, bytes] = {}
    for disk in sorted(dict.fromkeys(disk for it in copies for disk in it.holders), key=lambda it: not it.is_readable):
        lacking = [it.block for it in copies if it.targets and disk in it.holders and it.block not in contents]
        contents |= store.read_all_intact(disk, lacking)
    return write_copies(store, copies, contents)


def write_copies(
    store: MultiDiskStore, copies: Collection[Copy], contents: Mapping[Multihash, bytes | memoryview]
) -> dict[Multihash, dict[Disk, int]]:
    """Like `copy_blocks`, from verified contents. The disks write in parallel."""
    batches: dict[Disk, list[tuple[Multihash, memoryview]]] = collections.defaultdict(list)
    for block, _, targets in copies:
        for disk in targets if block in contents else ():
            batches[disk].append((block, memoryview(contents[block])))
    written: dict[Multihash, dict[Disk, int]] = {it.block: {} for it in copies}
    jobs = {disk: disk.submit(methodcaller("put_many", batch, is_verified=True)) for disk, batch in batches.items()}
    for disk, batch in batches.items():
        with contextlib.suppress(DiskStalled, errors.P2pfsError):
            for (block, content), outcome in zip(batch, jobs[disk].result(), strict=True):
                if isinstance(outcome, int):
                    written[block][disk] = len(content)
                elif outcome is None and store.confirm_on(disk.id, [block]):  # a file that its index lacked
                    written[block][disk] = 0
    return written


def surplus_of(
    block: Multihash, holders: Collection[Disk], targets: Collection[Disk], fresh: Collection[Disk]
) -> list[Proposal]:
    """Propose to remove the copies that are not on `targets`. Those on a read-only disk cannot be removed."""
    kept, copied = frozenset(it.id for it in targets), frozenset(it.id for it in fresh)
    return [Proposal(block, it.id, kept, copied) for it in holders if it not in targets and not it.fault]
