"""A disk's state as nodes report it, and the verb that asks for it (docs/internals/DISKS.md)."""

from typing import Annotated, NamedTuple

from p2pfs.disks.fill_level import MAX_DISKS
from p2pfs.formats.json_records import REQUIRED, Count, at_most
from p2pfs.formats.problems import printable_text
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Verb

UNREADABLE_STATES = ("missing", "failed", "stalled", "starting")


_Text = Annotated[str, printable_text, REQUIRED]
_Name = Annotated[str, printable_text] | None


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


class NodeDisks(NamedTuple):
    """The disks of one node."""

    disks: ReportedDisks


NODE_DISKS = Verb("DISKS node", NOTHING, NodeDisks, Right.READ, is_control=True)
