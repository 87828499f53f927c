"""How full a disk is, in the levels on which placement and repair act (docs/internals/DISKS.md)."""

from typing import NamedTuple

from p2pfs.formats.ipld.dagpb import MAX_BLOCK_BYTES
from p2pfs.formats.json_records import (
    Count,
)

MAX_DISKS = 256
"""Limit on the disks that one node reports."""
NO_WRITABLE_DISK = "no disk in [storage] disks accepts writes"
"""The fault of a member whose `data_dir` works. Members compare this text."""
MAX_PRESSURE = 8
RESERVE_SHARE = 0.05


class Inodes(NamedTuple):
    """The inodes of a file system. Both are None if they are unknown or unlimited."""

    total: Count | None = None
    free: Count | None = None

    @property
    def level(self) -> float:
        """The share that is in use, from 0 to 1."""
        return max(0.0, 1 - (self.free or 0) / self.total) if self.total else 0.0


class Fill(NamedTuple):
    """The bytes that blocks take, and those that they may still take. Other programs' files are in neither."""

    used: int
    free: int

    def _has_spare(self, share: float, blocks: int = 1) -> bool:
        return self.free - blocks * MAX_BLOCK_BYTES >= share * (self.used + self.free)

    @property
    def is_half_empty(self) -> bool:
        """Whether it can afford blocks that raise no guarantee."""
        return self._has_spare(0.5)

    @property
    def is_short(self) -> bool:
        """Whether surplus copies must go as soon as that is safe."""
        return not self._has_spare(0.25)

    @property
    def is_on_reserve(self) -> bool:
        """Whether what is left is kept for clients, and not spent on the blocks of a member that may return."""
        return not self._has_spare(RESERVE_SHARE, 4)

    def pressure(self, is_receiving: bool = False) -> int:
        """Return 0 while a tenth is free, and 1 more for each halving of that, up to MAX_PRESSURE.

        Blocks move to disks with less pressure. It is higher for a disk that is to receive one, so none moves back.
        """
        share, blocks = (0.15, 2) if is_receiving else (0.1, 1)
        if self._has_spare(share, blocks):  # the usual case, for each block that is placed
            return 0
        return next((it for it in range(MAX_PRESSURE) if self._has_spare(share / 2**it, blocks)), MAX_PRESSURE)

    @property
    def is_full(self) -> bool:
        """Whether a block of the largest size does not fit."""
        return self.free < MAX_BLOCK_BYTES
