"""A disk's state as nodes report it, and the fill levels for placement and repair (docs/internals/DISKS.md)."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from p2pfs.formats.ipld.dagpb import MAX_BLOCK_BYTES
from p2pfs.formats.json_records import (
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
MAX_PRESSURE = 8


def printable_text(text: str) -> str:
    """Shorten a path or reason to one line that JSON, a terminal and a metric label can all carry."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])


_Text = Annotated[str, printable_text, REQUIRED]
_Name = Annotated[str, printable_text] | None


class Inodes(NamedTuple):
    """The inodes of a file system. Both are None if they are unknown or unlimited."""

    total: Count | None = None
    free: Count | None = None

    @property
    def level(self) -> float:
        """The share that is in use, from 0 to 1."""
        return max(0.0, 1 - (self.free or 0) / self.total) if self.total else 0.0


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
    inodes: Count | None = None
    """How many files its file system can hold. None, like the next, if that is unknown or unlimited."""
    free_inodes: Count | None = None
    reclaimable_bytes: Count | None = None
    """What removed blocks still take in its packs. It is neither used nor free, until compaction frees it."""
    device: _Name = None
    """The block device that its file system is on, or last was: `/dev/sdc`. None, like the next two, if unknown."""
    model: _Name = None
    serial: _Name = None
    errors: Count | None = None
    """Its `quarantined` files, and the errors that ext4 or Btrfs has recorded. None if it is not open."""
    smart: _Name = None
    """`passed`, `warning` or `failing`, by what smartd last saw. None if that is unknown."""
    smart_reason: _Name = None
    device_group: _Name = None
    """If other disks of the node are on its drive too, the first of all their paths."""
    failing: _Name = None
    """Why it is not to be trusted although it may work, until it is replaced or accepted."""

    @property
    def is_unreadable(self) -> bool:
        """Whether it may hold blocks that cannot be read now."""
        return bool(self.id) and self.state in UNREADABLE_STATES

    @property
    def is_working(self) -> bool:
        """Whether new blocks belong on it."""
        return self.state in ("ok", "full")

    @property
    def hardware(self) -> str:
        """What a person needs to find it in the machine: "/dev/sdc, WDC WD80EFZZ, serial number X". May be empty."""
        return ", ".join(filter(None, (self.device, self.model, self.serial and f"serial number {self.serial}")))

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"the disk {self.path} of {self.node}"


ReportedDisks = Annotated[tuple[DiskReport, ...], at_most(MAX_DISKS)]
"""The disks that one node reports."""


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
