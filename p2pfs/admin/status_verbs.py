"""The verbs that report on a cluster to its operator (docs/reference/OUTPUT.md). Fields that came later have a default.
"""

from typing import Annotated, NamedTuple

from p2pfs.buckets.master_keys.verbs import KeyWarning
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import MAX_EXACT_INTEGER, between
from p2pfs.formats.problems import WorkerState
from p2pfs.formats.stripes.status_records import Backlog, StripeCounts, Survival
from p2pfs.health.ledger_view import LedgerView
from p2pfs.health.tolerance import Away, Majority
from p2pfs.health.verbs import LostPin, Parity, ParityNote
from p2pfs.mirror.verbs import MirroredBy, MirrorState
from p2pfs.pins.verbs import ByRef
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.verbs import ScrubState


class Peer(NamedTuple):
    """A member of the cluster."""

    name: str
    id: str
    address: str | None
    state: str
    self: bool
    zone: str
    capacity: float | None
    used: int | None
    incarnation: int
    version: str
    last_seen: float | None
    """Unix time in seconds."""
    rtt_ms: float | None
    clock_ahead_s: float = 0.0
    error: str = ""
    """The last error from this member, for as long as it makes the member less trusted."""
    free: int | None = None
    """Bytes that the member can still store."""
    is_voter: bool | None = None
    """Whether it votes on changes to buckets."""


class AuditState(NamedTuple):
    """The state of the audit, as shown by `status`."""

    is_running: bool
    phase: str
    done: int
    total: int
    last_end: float | None
    """When the last pass ended, as Unix time in seconds. None until the first pass has finished."""
    last_s: float | None
    """Duration of the last pass."""
    is_current: bool
    """Whether the audit has seen the latest changes to members and pins."""
    held_up: str
    unreadable: list[CID]


class ListedProblem(NamedTuple):
    """A fault that a node reports about itself."""

    verdict: str
    """`degraded`, `at-risk` or `lost`."""
    text: str
    """The problem and its remedy."""


class Remedy(NamedTuple):
    """One way to resolve a reason of `status`. docs/reference/OUTPUT.md lists the actions and conditions."""

    reason: str
    action: str
    node: str
    """The name of the node to act on, or empty for any."""
    subject: str
    """The path of the disk that it concerns, if any."""
    command: list[str]
    """For the action `run`, the program and its arguments."""
    only_if: str


class Status(NamedTuple):
    """The health of the node and the cluster (docs/reference/OUTPUT.md). Older nodes omit fields with a default."""

    verdict: str
    """`healthy`, `degraded`, `at-risk` or `lost`."""
    reasons: list[str]
    node: str
    id: str
    version: str
    address: str
    uptime_s: float
    members: dict[str, int]
    replicas: int
    replicas_possible: int
    write_quorum: int
    pins: int
    tombstones: int
    blocks: int
    stored_bytes: int
    is_counted: bool
    free_bytes: int
    quarantined: int
    buffers_in_use: int
    memory_bytes: int
    left_bytes: int | None = None
    """Bytes still to be replicated or moved in the whole cluster."""
    time_to_go_s: float | None = None
    """Estimated time until that is done, or None if unknown."""
    health: AuditCounts | None = None
    """The combined results of all nodes' audits."""
    lost_pins: list[LostPin] | None = None
    audit: AuditState | None = None
    scrub: ScrubState | None = None
    is_draining: bool | None = None
    scarce_pins: int | None = None
    """Pins whose replica count is lower than `replicas`."""
    replicas_kept: int | None = None
    """Like `replicas_possible`, for what is stored already: full disks count."""
    problems: list[ListedProblem] | None = None
    """Faults that nodes report about themselves, worst first. Their messages are also in `reasons`."""
    shortage: str | None = None
    """Set, with advice, if too few nodes remain for `replicas`; otherwise empty. It is also in `reasons`."""
    ledger: LedgerView | None = None
    """Leader, voters and lag; None also until the first bucket or access key is created."""
    disks: list[DiskReport] | None = None
    """The disks of the members that have `[storage] disks` and responded."""
    stripes: StripeCounts | None = None
    """The erasure-coded content of the whole cluster."""
    parity: Parity | None = None
    """None if `[cluster] parity` is off."""
    parity_notes: list[ParityNote] | None = None
    conversions: Backlog | None = None
    """The content that waits for a conversion to another redundancy policy."""
    temporary_bytes: int | None = None
    """The size of the cluster's surplus copies of the blocks of stripes. They are dropped without an operator."""
    advice: list[Remedy] | None = None
    """The remedies that `reasons` name, for programs. Those of one reason are alternatives, the best first."""
    workers: list[WorkerState] | None = None
    """The background work of this node."""
    mirrors: list[MirrorState] | None = None
    """This cluster's copies of others."""
    mirrored_by: list[MirroredBy] | None = None
    zones: int | None = None
    """The number of zones over which the replicas are spread now."""
    majority: Majority | None = None
    """What the voters of `ledger` survive."""
    away: Away | None = None
    """None also if no member is away."""


class FactsRequest(NamedTuple):
    """With `all`, the other members' facts come as rows."""

    all: bool = False


class Reach(NamedTuple):
    """Whether a node could just reach another member over a connection that it opened itself."""

    name: str
    id: str
    error: str
    """Why the member was unreachable, or empty on success."""


class Facts(NamedTuple):
    """Diagnostics of one node. A field is None if the node is too old to report it, or did not respond."""

    name: str
    id: str
    version: str
    state: str | None = None
    """The member's state as seen by the connected node."""
    error: str | None = None
    """Why no further information is available."""
    is_older: bool | None = None
    """The node's version does not support this request. This is not a fault."""
    clock_ahead_s: float | None = None
    """The node's clock minus the connected node's clock."""
    uptime_s: float | None = None
    python: str | None = None
    settings: dict[str, str] | None = None
    """Options that should be the same on all nodes, by `section.key`."""
    open_files: int | None = None
    max_open_files: int | None = None
    connections: int | None = None
    max_connections: int | None = None
    late_s: float | None = None
    """The worst event loop delay during the request. A high value indicates CPU shortage or swapping."""
    memory_bytes: int | None = None
    available_bytes: int | None = None
    """Available memory on the node's machine."""
    stored_bytes: int | None = None
    free_bytes: int | None = None
    free_files: int | None = None
    """Free inodes on the node's disk. Also None if inodes are unlimited."""
    file_system: str | None = None
    """File system type of the data directory, such as `ext4`."""
    write_s: float | None = None
    """Time taken to write and sync 4 KiB there."""
    disk_fault: str | None = None
    """Why the disk rejects writes, or empty if it accepts them."""
    reach: list[Reach] | None = None
    shared_devices: list[list[str]] | None = None
    """Groups of entries in `[storage] disks` that are on one device."""
    on_data_dir_device: list[str] | None = None
    """Entries that are on the device of `data_dir`, if that is not listed."""
    kit_remark: str | None = None
    """Why the node needs a new recovery kit, or empty."""
    key_warnings: list[KeyWarning] | None = None
    """The warnings about the cluster's master keys. Only the connected node has them."""
    console_url: str | None = None
    """The URL of the node's HTTP gateway, or empty if it is not running."""
    has_packs: bool | None = None
    """False if the node could pack small blocks, but keeps the format of older versions until `upgrade_disks`."""
    disks: list[DiskReport] | None = None
    """Those of `[storage] disks`."""
    has_slow_hash: bool | None = None
    """Whether it names new blocks by SHA-256, for which its processor has no instructions."""
    is_s3_local: bool | None = None
    """Whether it serves S3 only to its own machine. Also None if it does not serve S3."""
    plain_addresses: list[str] | None = None
    """Where it serves plain HTTP to other machines, unless it has `[gateway] trusted_proxies`."""
    https_ca: str | None = None
    """The authorities of `[gateway] auto_https` (PEM), also before that is on. Empty with `tls_cert`."""
    time_ms: Annotated[int, between(0, MAX_EXACT_INTEGER)] | None = None
    """Its clock, as Unix time in milliseconds."""


class BlockCopy(NamedTuple):
    """Where a copy of a block is."""

    node: str
    disk: str
    """The disk's path. Empty on a node that has only one."""


class PlacedBlock(NamedTuple):
    """A block of a stripe."""

    cid: CID
    kind: str
    """`leaf`, `parity`, or a `piece` of a cut leaf. A leaf may belong to another file."""
    bytes: int
    owner: str | None
    """The node that should hold it."""
    copies: list[BlockCopy]


class StripePlacement(NamedTuple):
    """A stripe, and where its blocks are."""

    number: int
    """A number that identifies the stripe within one response."""
    code: str
    """`K+M`. A short stripe has fewer than K leaves."""
    survives: Survival
    blocks: list[PlacedBlock]


class Placement(NamedTuple):
    """The nodes that should hold a block (`owners`) and those that do (`holders`).

    For a leaf in a stripe, `missing` is the number of replicas that would make up for the stripe's missing blocks.
    """

    cid: CID
    kind: str
    bytes: int | None
    owners: list[str]
    holders: list[str]
    missing: int
    copies: list[BlockCopy] | None = None
    """The node and disk of each copy. Only for content with parity."""
    stripe: StripePlacement | None = None


class Explanation(NamedTuple):
    """A summary of the placement of all blocks of a root. A leaf in a complete stripe counts as fully replicated."""

    cid: CID
    blocks: int
    bytes: int
    wanted: int
    """Replicas that each block should have."""
    fewest: int
    below_wanted: int
    lost: int
    """Blocks that no responding member has."""
    asked: int
    unreachable: list[str]
    advice: str
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""
    survives: Survival | None = None
    """With parity, what all its blocks survive where they are now."""
    stored_bytes: int | None = None
    """With `survives`, the space that its blocks and their share of the parity take on all nodes."""
    stripes: StripeCounts | None = None
    """The stripes that its leaves are in, including what they hold of other files."""


PEERS = Streaming("PEERS", NOTHING, Peer, NOTHING, Right.READ)
STATUS = Verb("STATUS", NOTHING, Status, Right.READ)
METRICS = Verb("METRICS", NOTHING, bytes, Right.READ)
FACTS = Streaming("FACTS", FactsRequest, Facts, Facts, Right.READ, MAX_MESSAGE)
EXPLAIN = Streaming("EXPLAIN", ByRef, Placement, Explanation, Right.READ)
CLUSTER_DISKS = Streaming("DISKS cluster", NOTHING, DiskReport, NOTHING, Right.READ, is_control=True)
