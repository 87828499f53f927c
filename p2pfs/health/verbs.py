"""The verbs that report on the health and the space of a node and its cluster (docs/reference/OUTPUT.md)."""

from typing import Annotated, NamedTuple

from p2pfs.disk_health.verbs import DiskReport, ReportedDisks
from p2pfs.disks.fill_level import Inodes
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, at_most, between
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import ReportedProblems
from p2pfs.formats.stripes.status_records import Backlog, StripeCounts, Survival
from p2pfs.health.ledger_view import LedgerReport
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Verb
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.verbs import RepairState


class LostPin(NamedTuple):
    """A pin with blocks that no member has any more; or for `can_stop`, that only one has."""

    cid: CID
    name: str
    blocks: int
    """The number of those blocks."""
    bytes: int


MAX_LOST_PINS = 100
"""Maximum number of lost pins that one member reports."""


class NodeHealth(NamedTuple):
    """The health report that a node gives to its peers."""

    counts: Annotated[AuditCounts, INLINE]
    is_current: bool
    is_done_once: bool
    """Whether an audit has completed since the node started."""
    oldest_scrub_s: float | None
    lost: Annotated[list[LostPin], at_most(MAX_LOST_PINS)]
    problems: ReportedProblems = ()
    ledger: Annotated[LedgerReport, INLINE] = LedgerReport()
    disks: ReportedDisks = ()
    pending_shards: Annotated[int, between(0, SHARDS)] = 0
    """The shards whose blocks may still have to move between its disks."""
    stripes: StripeCounts = StripeCounts()
    conversions: Backlog = Backlog()
    lacks_isal: bool = False
    temporary_bytes: Annotated[int, between(0, 2**63 - 1)] = 0
    """The size of its copies of blocks that are also where they belong, and will be dropped."""
    time_left_s: Annotated[int, between(0, 2**63 - 1)] = 0
    """How long its own repairs and moves will take at their recent speed."""
    moved_bytes: Annotated[int, between(0, 2**63 - 1)] = 0
    """What it has copied between its disks since it had no `pending_shards`."""
    absent_disks: dict[str, int] | None = None
    """How many disks it knows each member to lack, by ID. Its counts know of no others."""


class HealthReport(NamedTuple):
    """All that a member tells another about itself."""

    health: Annotated[NodeHealth, INLINE]
    repair: Annotated[RepairState, INLINE]


_Bytes = Annotated[int, between(-(2**63) + 1, 2**63 - 1)]


class NodeCapacity(NamedTuple):
    """The disk usage of one node, in bytes."""

    id: str
    used: _Bytes
    free: _Bytes
    held: _Bytes
    """The part of `used` that no pin references any more, as of the last walk of all pins."""
    disks: ReportedDisks = ()
    stripes: StripeCounts = StripeCounts()
    is_counting: bool = False
    """Whether `held` lacks recent removals."""
    temporary: _Bytes = 0
    """The part of `used` that is surplus copies of the blocks of stripes."""
    reclaimable: _Bytes = 0
    inodes: Inodes = Inodes()
    """Those of the disk that has the smallest share of them left."""


class Parity(NamedTuple):
    """The cluster's erasure code, `[cluster] parity`."""

    code: str
    """`K+M`."""
    survives: Survival | None
    """The failures that a stripe written now would survive. None while new content cannot get parity."""


class ParityNote(NamedTuple):
    """Something that the operator should know about erasure coding. It does not change the verdict."""

    what: str
    do: str
    is_wrong: bool
    """New content cannot get the configured parity. The note is then also in `reasons`."""


class MemberRoom(NamedTuple):
    """The storage capacity of one member in bytes. A field is None if the member did not report it."""

    name: str
    state: str
    used: int | None
    free: int | None
    held: int | None
    """The part of `used` taken by blocks that no pin references, mostly from removed files."""
    free_inodes: int | None = None
    """On the disk that has the smallest share of them left. Also None if they are unlimited."""


class PartTimeRoom(NamedTuple):
    """The free bytes of the members that are not always on."""

    free: int
    usable: int
    """How much of that new content can take, since they all count as one failure domain."""


class Room(NamedTuple):
    """The storage capacity of the cluster in bytes."""

    used: int
    free: int
    copies: int
    """Replicas of each block that a store would get now."""
    fits: int
    """How much more content fits with that many replicas, or with `parity` if a store would get it now."""
    held: int
    until: float | None
    """When the last of the `held` blocks may be garbage-collected, as Unix time in seconds."""
    members: list[MemberRoom]
    shortage: str = ""
    """Why blocks get fewer replicas than configured, and what to do. Empty unless required nodes are down."""
    disks: list[DiskReport] | None = None
    """The disks of the members that have `[storage] disks` and responded."""
    parity: Parity | None = None
    """None if `[cluster] parity` is off."""
    stripes: StripeCounts | None = None
    """The erasure-coded content of the whole cluster."""
    is_counting: bool = False
    """Whether `held` still lacks recent removals."""
    temporary: int | None = None
    """The part of `used` that is surplus copies of the blocks of stripes. They are dropped without an operator."""
    conversions: Backlog | None = None
    """The content that waits for a conversion, and has replicas or its old stripes until then."""
    fill_level: float | None = None
    """The share of the disks' space that blocks take, from 0 to 1."""
    repair_level: float | None = None
    """Up to which `fill_level` the other disks can take the blocks of a lost one. It is 0 without a spare disk, and
    None without redundancy.
    """
    reclaimable: int | None = None
    """What collected blocks still take in packs, besides `used`. Compaction frees it without an operator."""
    inode_level: float | None = None
    """The highest share of any disk's inodes that is in use, from 0 to 1."""
    part_time: PartTimeRoom | None = None


class Readiness(NamedTuple):
    """Whether S3 requests would succeed. The default is for a node that does not answer."""

    is_up: bool = False
    write_quorum: int | None = None
    can_write: bool = False
    others_can_read: bool = False
    others_can_write: bool = False


HEALTH = Verb("HEALTH", NOTHING, HealthReport, Right.MEMBER, is_control=True)
ROOM = Verb("ROOM cluster", NOTHING, Room, Right.READ, is_control=True)
NODE_ROOM = Verb("ROOM node", NOTHING, NodeCapacity, Right.READ, is_control=True)
RECOUNT_ROOM = Verb("ROOM recount", NOTHING, NodeCapacity, Right.READ, is_control=True)
"""Like NODE_ROOM, but first counts recent removals if that is quick."""
NODE_READINESS = Verb("ABOUT readiness", NOTHING, Readiness, Right.ADMINISTER | Right.LOCAL)
CLUSTER_READINESS = Verb("ABOUT quorum", NOTHING, Readiness, Right.ADMINISTER | Right.LOCAL)
"""Like NODE_READINESS, but fails unless the Raft leader answers."""
UNSERVED = Verb("ABOUT unserved", NOTHING, list[str], Right.ADMINISTER | Right.LOCAL)
"""Returns the names of the gateways that are configured, and would not serve a new client."""
