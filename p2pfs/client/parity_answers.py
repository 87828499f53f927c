"""The parts of responses that describe erasure coding (docs/internals/PARITY.md)."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.formats.ipld.cid import CID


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
    read_bytes: int
    """About how much repair has to read for that."""
    survival: Survives | None
    """The failures that all of the stripes survive. None if there are none."""


class Parity(NamedTuple):
    """The cluster's erasure code, `[cluster] parity`."""

    code: str
    """`K+M`."""
    survives: Survives | None
    """The failures that a stripe written now would survive. None while new content cannot get parity."""


class ParityNote(NamedTuple):
    """Something that the operator should know about erasure coding. It does not change the verdict."""

    what: str
    do: str
    is_wrong: bool
    """New content cannot get the configured parity. The note is then also in `reasons`."""


class Copy(NamedTuple):
    """Where a copy of a block is."""

    node: str
    disk: str
    """The disk's path. Empty on a node that has only one."""


class StripeBlock(NamedTuple):
    """A block of a stripe."""

    cid: CID
    kind: str
    """`leaf`, `parity`, or a `piece` of a cut leaf. A leaf may belong to another file."""
    bytes: int
    owner: str | None
    """The node that should hold it."""
    copies: list[Copy]


class StripePlacement(NamedTuple):
    """A stripe, and where its blocks are."""

    number: int
    """A number that identifies the stripe within one response."""
    code: str
    """`K+M`. A short stripe has fewer than K leaves."""
    survives: Survives
    blocks: list[StripeBlock]


class ConvertStep(NamedTuple):
    """The progress of a conversion, as passed to a `progress` callback."""

    pending: int
    """The pins and versions of objects that are still to be converted."""
    pending_bytes: int
    waits_for: str
    """Why one of the cluster's conversions cannot go on now, or empty."""
