"""Says how full a disk or a node is, by the levels at which placement and repair change (docs/internals/DISKS.md)."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.ipld.dagpb import MAX_BLOCK_BYTES

MAX_PRESSURE = 8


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
