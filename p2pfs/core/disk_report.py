"""The state of a disk as nodes report it to each other and to clients."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors

MAX_DISKS = 256
"""Limit on the disks that one node reports."""
MAX_TEXT_CHARS = 512
UNREADABLE_STATES = ("missing", "failed", "stalled", "starting")
NO_WRITABLE_DISK = "no disk in [storage] disks accepts writes"
"""The fault of a member whose `data_dir` works. Members compare this text."""


class DiskReport(NamedTuple):
    """One disk of a node, as of its last check."""

    node: str
    """The node's name."""
    node_id: str
    id: str
    """Empty for a listed directory that is not a disk of the node, and if the state is `unknown`."""
    path: str
    state: str
    """`ok`, `full`, `draining`, `drained`, `read-only`, `stalled`, `failed`, `missing`, `starting` or `unused`
    (docs/DISKS.md). `unknown` stands for all disks of a member that is down or too old to report them.
    """
    reason: str = ""
    """Why it is in that state, if that is a fault."""
    size: int = 0
    """The size of its file system in bytes, or 0 if that is unknown."""
    blocks: int = 0
    used_bytes: int = 0
    free_bytes: int = 0
    quarantined: int = 0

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


def printable_text(text: str) -> str:
    """Shorten a path or reason to one line that JSON, a terminal and a metric label can all carry."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])


def disks_from_wire(value: object) -> list[DiskReport]:
    """Validate and decode a parsed JSON list, ignoring unknown fields. Raises ProtocolError."""
    if not isinstance(value, list) or len(value) > MAX_DISKS:
        raise errors.ProtocolError(f"a node may report a list of at most {MAX_DISKS} disks")
    return [_disk_from_wire(row) for row in value]


def _disk_from_wire(row: object) -> DiskReport:
    if not isinstance(row, dict):
        raise errors.ProtocolError("the report of a disk is not a JSON object")
    fields = {}
    for name, example in DiskReport("", "", "", "", "")._asdict().items():
        value = row.get(name)
        if type(value) is not type(example) or (isinstance(value, int) and not 0 <= value < 1 << 63):
            raise errors.ProtocolError(f"the {name} of a disk cannot be {ascii(value)[:60]}")
        fields[name] = printable_text(value) if isinstance(value, str) else value
    return DiskReport._make(fields.values())
