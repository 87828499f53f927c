"""The redundancy policies that suit the disks of a single machine, and the one to propose."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pfs.core.redundancy import MAX_DATA, Redundancy
from p2pfs.core.status.capacity import DiskSpace, Layout, NodeSpace, usable_bytes

MAX_LOSSES = 2
DISKS_WITH_SPARE = 7
"""From this many disks, the room to repair a lost one without an operator costs little."""


class Choice(NamedTuple):
    """A policy, and what it gives on these disks."""

    policy: Redundancy
    usable_bytes: int
    has_spare: bool
    """Whether the other disks can take over the blocks of a lost one."""

    @classmethod
    def of(cls, policy: Redundancy, disks: Sequence[DiskSpace]) -> Choice:
        """Estimate as `df` does."""
        size = usable_bytes([NodeSpace(1, tuple(disks))], Layout(policy, policy.width))
        return cls(policy, size, policy.parity > 0 and policy.width < len(disks))


def choices(disks: Sequence[DiskSpace]) -> list[Choice]:
    """Return the proposal, then the roomiest policy for each other number of losses, with and without a spare disk."""
    count = len(disks)
    best: dict[tuple[int, bool], Choice] = {}
    for losses in range(min(1, count - 1), MAX_LOSSES + 1):
        for data in range(1, min(MAX_DATA, count - losses) + 1):
            it = Choice.of(Redundancy(data, losses), disks)
            if it.usable_bytes > best.setdefault((losses, it.has_spare), it).usable_bytes:
                best[losses, it.has_spare] = it
    proposal = max(
        (it for it in best.values() if it.policy.parity == min(MAX_LOSSES, count // 2)),
        key=lambda it: (it.has_spare and count >= DISKS_WITH_SPARE, it.usable_bytes),
    )
    return sorted(best.values(), key=lambda it: (it != proposal, -it.usable_bytes))
