"""The state of a disk as nodes report it to each other and to clients."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from p2pfs.core.json_records import (
    REQUIRED,
    Count,
    at_most,
)

MAX_DISKS = 256
"""Limit on the disks that one node reports."""
MAX_TEXT_CHARS = 512
UNREADABLE_STATES = ("missing", "failed", "stalled", "starting")
NO_WRITABLE_DISK = "no disk in [storage] disks accepts writes"
"""The fault of a member whose `data_dir` works. Members compare this text."""


def printable_text(text: str) -> str:
    """Shorten a path or reason to one line that JSON, a terminal and a metric label can all carry."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])


_Text = Annotated[str, printable_text, REQUIRED]


class DiskReport(NamedTuple):
    """One disk of a node, as of its last check."""

    node: _Text
    """The node's name."""
    node_id: _Text
    id: _Text
    """Empty for a listed directory that is not a disk of the node, and if the state is `unknown`."""
    path: _Text
    state: _Text
    """`ok`, `full`, `draining`, `drained`, `read-only`, `stalled`, `failed`, `missing`, `starting` or `unused`
    (docs/internals/DISKS.md). `unknown` stands for all disks of a member that is down or too old to report them.
    """
    reason: _Text = ""
    """Why it is in that state, if that is a fault."""
    size: Count = 0
    """The size of its file system in bytes, or 0 if that is unknown."""
    blocks: Count = 0
    used_bytes: Count = 0
    free_bytes: Count = 0
    quarantined: Count = 0

    @property
    def is_unreadable(self) -> bool:
        """Whether it may hold blocks that cannot be read now."""
        return bool(self.id) and self.state in UNREADABLE_STATES

    @property
    def is_working(self) -> bool:
        """Whether new blocks belong on it."""
        return self.state in ("ok", "full")

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"the disk {self.path} of {self.node}"


ReportedDisks = Annotated[tuple[DiskReport, ...], at_most(MAX_DISKS)]
"""The disks that one node reports."""
