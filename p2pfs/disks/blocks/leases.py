"""Records when a block was last stored or renewed, which is the age that garbage collection goes by."""

from __future__ import annotations

import os
from typing import Protocol

from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks import blockfile
from p2pfs.disks.index.block_index import BlockIndex
from p2pfs.formats.ipld.multihash import Multihash


class Leases(Protocol):
    """The place where renewals are recorded."""

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """Reset the age of the block's file, and return its status. Raises OSError, also if there is no such file."""

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """Return when the block was last stored or renewed. Every renewal changes this value."""


class FileLeases:
    """Leases in the files' modification times, which every version reads. `data_dir` uses these."""

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """See `Leases.renew`."""
        blockfile.renew(path)
        return os.stat(path)

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """See `Leases.renewed_ns`."""
        return info.st_mtime_ns


class IndexLeases:
    """Leases in the block index, so that a renewal writes nothing to the block's disk."""

    def __init__(self, index: BlockIndex) -> None:
        self._index = index

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """See `Leases.renew`."""
        info = os.stat(path)
        self._index.add(block, info.st_size, max(stamp_ns(), self.renewed_ns(block, info) + 2))
        return info

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """See `Leases.renewed_ns`."""
        return self._index.renewed_ns(block, info.st_mtime_ns)
