"""The parts of responses that describe erasure coding (docs/PARITY.md)."""

from __future__ import annotations

from typing import NamedTuple


class Survives(NamedTuple):
    """How many disks, or nodes, or zones can be lost, whichever they are. All are -1 if too few blocks are left."""

    disks: int
    nodes: int
    zones: int


class Stripes(NamedTuple):
    """The state of some stripes. A stripe is in at most one of `degraded`, `at_risk`, `unreachable` and `lost`."""

    stripes: int
    content_bytes: int
    stored_bytes: int
    """The content and its parity."""
    degraded: int
    """Stripes that survive a further loss, but fewer than they should."""
    at_risk: int
    """Stripes that can be read, but would not survive the loss of one more disk."""
    unreachable: int
    """Stripes with too few blocks, while some member is down or did not respond."""
    lost: int
    left_bytes: int
    """The size of the blocks that are still to be rebuilt or moved."""
    survival: Survives | None
    """What all of the stripes survive. None if there are none."""
