"""What nodes tell each other and their clients about content with parity (docs/internals/PARITY.md)."""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import REQUIRED, Count, between
from p2pfs.formats.problems import printable_text
from p2pfs.units import format_size

_Losses = Annotated[int, between(-1, 2**63 - 1)]


class Survival(NamedTuple):
    """How many disks, or nodes, or zones can be lost, whichever they are. All are -1 if too few blocks are left."""

    disks: _Losses
    nodes: _Losses
    zones: _Losses

    def covers(self, other: Survival) -> bool:
        """Return whether this survives everything that `other` does."""
        return all(ours >= theirs for ours, theirs in zip(self, other, strict=True))

    @property
    def text(self) -> str:
        """What is survived, in words: "the loss of any 2 disks, or any 1 node"."""
        if self.disks <= 0:
            return "no further loss"
        zones = self.zones * (self.zones < self.nodes)  # they are equal if each node is a zone of its own
        counts = {"disk": self.disks * (self.disks > self.nodes), "node": self.nodes, "zone": zones}
        losses = [f"any {count} {kind}{'s' * (count > 1)}" for kind, count in counts.items() if count]
        return f"the loss of {', or '.join(losses)}" + ("" if self.nodes else ", but not of a whole node")


class StripeCounts(NamedTuple):
    """The state of some stripes. A stripe is in at most one of `degraded`, `at_risk`, `unreachable` and `lost`."""

    stripes: Count = 0
    content_bytes: Count = 0
    stored_bytes: Count = 0
    """The content and its parity."""
    degraded: Count = 0
    """Stripes that survive a further loss, but fewer than they should."""
    at_risk: Count = 0
    """Stripes that can be read, but would not survive the loss of one more disk."""
    unreachable: Count = 0
    """Stripes with too few blocks, while some member is down or did not respond."""
    lost: Count = 0
    left_bytes: Count = 0
    """The size of the blocks that are still to be rebuilt or moved."""
    read_bytes: Count = 0
    """About how much repair has to read for that."""
    survival: Survival | None = None
    """The failures that all of the stripes survive. None if there are none."""


class Backlog(NamedTuple):
    """The pins and objects that wait for a conversion."""

    pending: Count = 0
    """The pins and versions of objects that are still to be converted."""
    pending_bytes: Count = 0
    waits_for: Annotated[str, printable_text, REQUIRED] = ""
    """Why one of them cannot be converted now."""

    @classmethod
    def of(cls, sizes: Iterable[int]) -> Backlog:
        """Count pending records of these sizes."""
        count = total = 0
        for size in sizes:
            count, total = count + 1, total + size
        return cls(count, total)

    def explained_by(self, others: Iterable[Backlog]) -> Backlog:
        """Return these counts with the first reason that the others give."""
        return self._replace(waits_for=next((it.waits_for for it in others if it.waits_for and self.pending), ""))

    @property
    def text(self) -> str:
        """The line for `status`; empty if nothing is pending."""
        if not self.pending:
            return ""
        return (
            f"converting {self.pending:,} version{'s' * (self.pending != 1)} ({format_size(self.pending_bytes)}) to "
            f"another redundancy policy{f'; waiting: {self.waits_for}' * bool(self.waits_for)}"
        )
