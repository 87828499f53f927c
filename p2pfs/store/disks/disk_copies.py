"""The first half of a move between the disks of a node: the new copies, and the proposal to remove the old ones."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.repair.removal import Proposal
from p2pfs.store.disks.disk_queue import DiskStalled
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.disks.multi_store import MultiDiskStore


def copy_block(
    store: MultiDiskStore, block: Multihash, holders: Collection[Disk], targets: Collection[Disk]
) -> dict[Disk, int]:
    """Copy a block. Return the targets that have a verified copy now, each with the bytes that were written to it."""
    sources = sorted(holders, key=lambda it: not it.is_readable) if targets else []
    data = next((it for disk in sources if (it := store.read_intact(disk, block)) is not None), None)
    if data is None:
        return {}
    written = {}
    for disk in targets:
        with contextlib.suppress(DiskStalled, errors.P2pfsError):
            if disk.submit(lambda it: it.put(block, memoryview(data), is_verified=True)).result() is not None:
                written[disk] = len(data)
            elif store.read_intact(disk, block) is not None:  # it had a file that its index lacked
                written[disk] = 0
    return written


def surplus_of(
    block: Multihash, holders: Collection[Disk], targets: Collection[Disk], fresh: Collection[Disk]
) -> list[Proposal]:
    """Propose to remove the copies that are not on `targets`. Those on a read-only disk cannot be removed."""
    kept, copied = frozenset(it.id for it in targets), frozenset(it.id for it in fresh)
    return [Proposal(block, it.id, kept, copied) for it in holders if it not in targets and not it.fault]
