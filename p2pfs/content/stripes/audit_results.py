"""What the audit of stripes has found, for one stripe or as the sum for a shard."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from p2pfs.cluster.own_disks import PresentDisks
from p2pfs.content.stripes.rules.counts import StripeCounts, total_counts
from p2pfs.content.stripes.rules.survival import Survival
from p2pfs.disks.index.live_block import LiveBlock

MAX_LOST = 12
"""Lost leaves remembered per shard, to find the affected pins. All lost stripes are counted."""
MAX_OPEN = 32
_NONE = StripeCounts()


@dataclass(slots=True)
class Result:
    """The state of some stripes of one shard."""

    shard: int
    counts: StripeCounts = _NONE
    lost: list[LiveBlock] = field(default_factory=list)
    surplus_blocks: int = 0
    surplus_bytes: int = 0
    temporary_bytes: int = 0
    waits_for_stores: bool = False
    is_missing_here: bool = False
    is_stable: bool = True
    """Whether it stays as it is until a member or a disk changes."""
    has_moved: bool = False
    """Whether the check may have moved or removed local blocks."""
    lost_with: PresentDisks | None = None
    """If stripes are lost, the disks that were there when they were counted."""
    sound: StripeCounts = _NONE
    """In a sum, the counts of the stripes that are in order."""
    open: tuple[bytes, ...] | None = ()
    """The ids of the others, or None if they are more than MAX_OPEN."""

    @property
    def is_in_order(self) -> bool:
        """Whether there is nothing to do or to report."""
        counts = self.counts
        is_short = counts.degraded or counts.at_risk or counts.unreachable or counts.lost or counts.left_bytes
        return self.is_stable and not self.is_missing_here and not is_short

    def add(self, id: bytes, one: Result) -> None:
        """Add the result of one stripe."""
        self.has_moved |= one.has_moved
        if one.counts is not _NONE:
            self.counts = total_counts([self.counts, one.counts])
        if one.is_in_order:
            self.sound = self.counts if self.open == () else total_counts([self.sound, one.counts])
            return
        self.open = None if self.open is None or len(self.open) >= MAX_OPEN else (*self.open, id)
        if one.lost and len(self.lost) < MAX_LOST:
            self.lost, self.lost_with = self.lost + one.lost, self.lost_with or one.lost_with
        self.surplus_blocks += one.surplus_blocks
        self.surplus_bytes += one.surplus_bytes
        self.temporary_bytes += one.temporary_bytes
        self.waits_for_stores |= one.waits_for_stores
        self.is_missing_here |= one.is_missing_here
        self.is_stable &= one.is_stable

    def encode(self) -> list[Any]:
        """Return the form in which the stripes that are in order are saved."""
        return [*self.sound[:3], *(self.sound.survival or ())]

    @classmethod
    def decode(cls, shard: int, row: list[Any]) -> Result:
        """The reverse of `encode`."""
        counts = StripeCounts(row[0], row[1], row[2], survival=Survival(*row[3:]) if row[3:] else None)
        return cls(shard, counts, sound=counts)
