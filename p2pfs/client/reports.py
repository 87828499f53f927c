"""Typed responses about a node's health and maintenance: STATUS and the verbs that trigger background work."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.client.notebook import add_notebook_repr
from p2pfs.client.parity_answers import ConvertStep, Parity, ParityNote, Stripes
from p2pfs.disks.disk_report import DiskReport
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.raft.group_view import LedgerView
from p2pfs.mirror.reports import MirroredBy, MirrorState
from p2pfs.repair.audit.audit_counts import AuditCounts


class AuditStep(NamedTuple):
    """The progress of an audit pass, as passed to a `progress` callback."""

    phase: str
    """`walk`, `compare`, `repair` or `collect`; `ask` for `can_stop`, and `raise` for `raise_copies`."""
    done: int
    """Progress in this phase, out of `total`."""
    total: int
    fetched_bytes: int
    """Bytes fetched since the node started."""
    left_bytes: int
    """Bytes still to fetch, as far as is known yet."""


class Audited(NamedTuple):
    """The result of an audit pass."""

    pins: int
    blocks: int
    """Distinct live blocks, on any node."""
    bytes: int
    fetched_blocks: int
    fetched_bytes: int
    given_up_blocks: int
    """Blocks dropped because they belong on other nodes, which hold them."""
    given_up_bytes: int
    collected_blocks: int
    """Blocks dropped because no pin references them."""
    collected_bytes: int
    missing_blocks: int
    """Blocks that this node should hold and still lacks."""
    missing_bytes: int
    unreadable: list[CID]
    """Roots that have an unreadable branch block."""
    held_up: str
    """Why garbage collection was blocked, or empty if it was not."""
    seconds: float
    is_done: bool
    """False if the pass has only started, in which case the counts are not meaningful."""


class ScrubStep(NamedTuple):
    """The progress of a scrub."""

    done: int
    """Shards scrubbed, out of `total`."""
    total: int
    blocks: int
    bytes: int
    bad_blocks: int


class Scrubbed(NamedTuple):
    """The result of a scrub."""

    blocks: int
    bytes: int
    bad_blocks: int
    """Corrupt replicas, which are now all in quarantine."""
    healed_blocks: int
    """Corrupt replicas that were fetched again."""
    seconds: float
    is_done: bool
    """False if the scrub has only started."""


class Collected(NamedTuple):
    """What garbage collection deleted, or would delete in a dry run."""

    collected_blocks: int
    collected_bytes: int
    waiting_blocks: int
    """Unreferenced blocks that remain: in their grace period, retained for `restore`, or blocked (see `held_up`)."""
    waiting_bytes: int
    held_up: str
    """Why garbage collection is blocked, or empty if it is not."""
    dry_run: bool


class DrainStep(NamedTuple):
    """The data that other nodes still have to take over in a drain."""

    left_blocks: int
    left_bytes: int
    waits_for: str = ""
    """A readable explanation of which nodes lack the data, and why."""


class Drained(NamedTuple):
    """The state of a drain."""

    is_draining: bool
    is_drained: bool
    """Every block here has all its replicas on other nodes, so the node can be stopped."""
    left_blocks: int
    left_bytes: int
    waits_for: str = ""
    """A readable explanation of which nodes lack the remaining data, and why."""


class DiskChange(NamedTuple):
    """The progress or result of draining or forgetting a disk."""

    id: str
    path: str
    mode: str
    """`active`, `draining`, `drained` (it can be removed) or `forgotten`."""
    state: str
    """As in `DiskReport`, or `forgotten`."""
    left_blocks: int
    left_bytes: int
    waits_for: str
    """Why a drain makes no progress; otherwise empty."""


class KnownDisk(NamedTuple):
    """A disk that a node has, or once had."""

    id: str
    path: str
    """Where it was last seen."""
    mode: str
    """As in `DiskChange`."""


class DiskSettings(NamedTuple):
    """What a program on a node's machine has to know to change its disks."""

    listed: list[str]
    """`[storage] disks`."""
    file: str
    """The configuration file. Empty if `-o` or the environment overrides its list."""
    known: list[KnownDisk]
    uid: int
    """The node's user, who must own a new disk's directory."""
    gid: int
    reserve_bytes: int
    """`[storage] reserve_free`."""


class DiskRecovery(NamedTuple):
    """The progress or result of reading another node's disks."""

    checked: int
    """The blocks of pins and objects that were looked for on the members."""
    blocks: int
    """Those that no member had, and that were copied."""
    bytes: int
    damaged: int
    """Those that no member has, and that are damaged on these disks."""
    missing: int
    """Those that are neither on a member nor on these disks."""
    incomplete: str = ""
    """Why the disks may have more blocks that the cluster lacks; otherwise empty."""


class OnlyHere(NamedTuple):
    """A pin with blocks that exist only on one node."""

    cid: CID
    name: str
    blocks: int
    bytes: int


class CanStop(NamedTuple):
    """Whether the node can be stopped without making anything unavailable."""

    can_stop: bool
    reasons: list[str]
    """Reasons not to stop the node."""
    remarks: list[str]
    """What will not work while the node is stopped, however long the operator waits."""
    only_here_blocks: int
    """Live blocks that no other member reports holding."""
    only_here_bytes: int
    pins: list[OnlyHere]
    """Some of the pins that reference those blocks."""


class Raised(NamedTuple):
    """The pins whose replica count was raised."""

    pins: int
    replicas: int


class Converted(NamedTuple):
    """The result of `convert`. The last three fields are those of `ConvertStep`."""

    policy: str
    changed: int
    """The pins and versions of objects that had another policy, or took more space than theirs needs."""
    pending: int
    pending_bytes: int
    waits_for: str


class UnreadableFile(NamedTuple):
    """A pin, or a version of an object, that lacks blocks."""

    cid: CID
    name: str


class Impact(NamedTuple):
    """What forgetting a member or a disk would give up."""

    warnings: list[str]
    since: float | None
    """The Unix time after which changes to buckets may be lost (0: any); None if none can be."""
    files: list[UnreadableFile]
    """For a disk, the first files that cannot be read without it."""
    file_count: int


class Forgotten(NamedTuple):
    """A member that was removed from the member list."""

    id: str
    name: str


class Revoked(NamedTuple):
    """A member or client whose access was revoked."""

    id: str
    name: str
    """Empty for a client, and for a member that is no longer listed."""
    untold: list[str]
    """Members that did not confirm the revocation. They learn of it on contact with a member that knows it."""


class Granted(NamedTuple):
    """A client that was granted access to the cluster."""

    id: str
    """The hash of the client's key, by which it can be revoked."""
    name: str
    role: str
    expires: int
    """Unix time in seconds."""
    path: str
    """The directory with the key and certificate."""


class Signed(NamedTuple):
    """The response to a certificate signing request."""

    id: str
    name: str
    role: str
    expires: int
    certificate: str
    """In PEM format, as is `ca`."""
    ca: str


class Invited(NamedTuple):
    """An invitation for a machine to join the cluster."""

    token: str
    """The argument for `p2pfs-node join`. It is a secret: anyone who has it can join until it expires."""
    id: str
    expires: int
    """Unix time in seconds."""
    once: bool
    """Whether the invitation admits only one machine."""
    cluster: str
    """Fingerprint of the cluster's certificate authority."""
    address: str
    """The address that the joining machine connects to."""


class AccessToken(NamedTuple):
    """A bearer token for the HTTP gateway."""

    token: str
    """The secret for `Authorization: Bearer TOKEN`. Anyone who has it has its rights until it expires."""
    id: str
    """The ID to pass to `revoke`."""
    role: str
    expires: int
    """Unix time in seconds."""
    url: str
    """URL of this node's HTTP gateway, or empty if it is not running. Other nodes also accept the token."""
    why_closed: str = ""
    """Why the node's HTTP gateway is not running."""
    ca: str = ""
    """The authorities that its clients must trust (PEM), if it makes its own certificates."""


class BucketParity(NamedTuple):
    """How a bucket stores new objects."""

    name: str
    setting: str
    """`K+M`, `off` for replicas, or `default` if the bucket follows `[cluster] parity`."""
    parity: str | None
    """The code in effect, or None for replicas."""
    replicas: int
    """The replicas of each block that is in no stripe."""


class BucketQuota(NamedTuple):
    """A bucket's usage and quota."""

    name: str
    bytes: int
    """Total size of all object versions and uploaded parts."""
    quota: int
    """The limit in bytes, or 0 for no limit."""


class AccessKey(NamedTuple):
    """An access key for S3 clients."""

    access_key: str
    role: str
    bucket: str
    """The buckets that the key is restricted to, separated by commas, or empty for all buckets."""
    created: float
    """Unix time in seconds."""
    name: str = ""
    """A label for people."""
    expires: float | None = None
    """Unix time in seconds, or None if it does not expire."""
    prefix: str = ""
    """The folder in each of its buckets that the key is restricted to, or empty."""
    last_used: float | None = None
    """Unix time in seconds, up to an hour before the real last use. None if no use is recorded."""


class NewAccessKey(NamedTuple):
    """A newly created access key, with the secret that signs requests. The other fields are as in `AccessKey`."""

    access_key: str
    secret_key: str
    role: str
    bucket: str
    name: str = ""
    created: float | None = None
    expires: float | None = None
    endpoint: str = ""
    """The URL of the node's S3 gateway, or empty if it is not running or the node does not tell."""
    region: str = ""
    """The region to give to clients, or empty if the node does not tell."""
    prefix: str = ""
    ca: str = ""
    """The authorities that clients of the endpoint must trust (PEM), if it makes its own certificates."""

    def __repr__(self) -> str:
        return f"NewAccessKey({self.access_key!r}, role={self.role!r}, bucket={self.bucket!r})"


class LostPin(NamedTuple):
    """A pin with blocks that no member has any more."""

    cid: CID
    name: str
    blocks: int
    """Number of lost blocks."""
    bytes: int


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


class ScrubState(NamedTuple):
    """The state of the scrub, as shown by `status`."""

    oldest_s: float | None
    """Upper bound on the time since any block was last verified, or None if unknown."""
    period_s: float
    blocks: int
    """Blocks read since the node started."""
    bytes: int
    bad_blocks: int
    is_running: bool
    done: int | None = None
    """Shards scrubbed, out of `total`, while a requested scrub is running."""
    total: int | None = None


class Problem(NamedTuple):
    """A fault that a node reports about itself."""

    verdict: str
    """`degraded`, `at-risk` or `lost`."""
    text: str
    """The problem and its remedy."""


class Advice(NamedTuple):
    """One way to resolve a reason of `status`. docs/internals/OUTPUT.md lists the actions and conditions."""

    reason: str
    action: str
    node: str
    """The name of the node to act on, or empty for any."""
    subject: str
    """The path of the disk that it concerns, if any."""
    command: list[str]
    """For the action `run`, the program and its arguments."""
    only_if: str


class WorkerState(NamedTuple):
    """One kind of background work of a node."""

    name: str
    state: str
    """`running`, `failing`, or `off` if the node has no use for it."""
    progress: str
    errors: int
    """Its failures since the node started."""
    last_error: str


class Status(NamedTuple):
    """The health of the node and the cluster (docs/internals/OUTPUT.md). Older nodes omit fields with a default."""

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
    problems: list[Problem] | None = None
    """Faults that nodes report about themselves, worst first. Their messages are also in `reasons`."""
    shortage: str | None = None
    """Set, with advice, if too few nodes remain for `replicas`; otherwise empty. It is also in `reasons`."""
    ledger: LedgerView | None = None
    """Leader, voters and lag; None also until the first bucket or access key is created."""
    disks: list[DiskReport] | None = None
    """The disks of the members that have `[storage] disks` and responded."""
    stripes: Stripes | None = None
    """The erasure-coded content of the whole cluster."""
    parity: Parity | None = None
    """None if `[cluster] parity` is off."""
    parity_notes: list[ParityNote] | None = None
    conversions: ConvertStep | None = None
    """The content that waits for a conversion to another redundancy policy."""
    temporary_bytes: int | None = None
    """The size of the cluster's surplus copies of the blocks of stripes. They are dropped without an operator."""
    advice: list[Advice] | None = None
    """The remedies that `reasons` name, for programs. Those of one reason are alternatives, the best first."""
    workers: list[WorkerState] | None = None
    """The background work of this node."""
    mirrors: list[MirrorState] | None = None
    """This cluster's copies of others."""
    mirrored_by: list[MirroredBy] | None = None


class KeyWarning(NamedTuple):
    """Something that endangers master keys, with advice."""

    node: str
    """Empty if it concerns the cluster."""
    what: str
    do: str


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


class DiskUpgrade(NamedTuple):
    """The result of `Client.upgrade_disks`, by the members' names."""

    upgraded: list[str]
    """The members that have the current format now, also if they had it before."""
    failed: dict[str, str]
    """Why each of the others does not."""


add_notebook_repr(globals())
