"""What came of one pass of the audit, and the wish of somebody who waits for one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID
from p2pfs.node.repair.lost_pins import LostPin
from p2pfs.node.repair.resync_queue import NOTHING, Amount


@dataclass
class AuditReport:
    """Filled as the pass goes on."""

    pins: int = 0
    blocks: int = 0
    """Distinct blocks that pins want."""
    bytes: int = 0
    fetched: Amount = NOTHING
    given_up: Amount = NOTHING
    collected: Amount = NOTHING
    waiting: Amount = NOTHING
    """Unwanted, and not collected yet: not old enough, held up, or kept for `restore`."""
    unreadable: list[CID] = field(default_factory=list)
    held_up: str = ""
    """Why nothing was collected."""
    is_cut: bool = False
    """There is more to collect than one pass does."""
    seconds: float = 0.0
    only_here: Amount = NOTHING
    """Of wanted blocks, those that no other member says to hold; only where that was the question."""
    hurt: list[LostPin] = field(default_factory=list)
    """The pins that want them, as far as they were looked for."""

    def to_wire(self) -> dict[str, Any]:
        """As JSON holds it."""
        amounts = {
            f"{name}_{what}": getattr(getattr(self, name), what)
            for name in ("fetched", "given_up", "collected", "waiting") for what in ("blocks", "bytes")
        }
        return {
            "pins": self.pins, "blocks": self.blocks, "bytes": self.bytes, **amounts,
            "unreadable": [str(cid) for cid in self.unreadable], "held_up": self.held_up,
            "seconds": round(self.seconds, 3),
        }


class AuditRequest:
    """Somebody waits for a pass."""

    def __init__(self, is_dry: bool, is_walk: bool, is_about_stopping: bool = False) -> None:
        self.is_dry = is_dry
        self.is_walk = is_walk
        self.is_about_stopping = is_about_stopping
        self.done = green.Event()
        self._report: AuditReport | None = None
        self._error: errors.P2pfsError | None = None

    def is_like(self, other: AuditRequest) -> bool:
        """One pass can answer both."""
        return (self.is_dry, self.is_walk, self.is_about_stopping) == (
            other.is_dry, other.is_walk, other.is_about_stopping
        )

    def succeed(self, report: AuditReport) -> None:
        """The pass is over."""
        self._report = report
        self.done.set()

    def fail(self, error: errors.P2pfsError) -> None:
        """There is none, or it failed."""
        self._error = error
        self.done.set()

    @property
    def report(self) -> AuditReport:
        """What came of it; only once it is done. Raises what the pass failed with."""
        if self._report is None:
            raise self._error or errors.InternalError("the pass is not over")
        return self._report
