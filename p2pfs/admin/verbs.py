"""The verbs with which an operator maintains a node, its disks, the members, and the settings of buckets."""

from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import NOT_EMPTY, at_most, satisfies
from p2pfs.health.verbs import LostPin
from p2pfs.protocol.arguments import Word
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Tick, Verb
from p2pfs.repair.verbs import AuditStep, Scrubbed, ScrubStep

MAX_PATHS = 256
CATALOG, LEDGER, CLOCK = "catalog", "ledger", "clock"
"""The kinds of `Doubt`."""
_NEEDS = Right.ADMINISTER
_Path = Annotated[str, satisfies(lambda it: it.startswith("/") and "\0" not in it, "absolute, on the node's machine")]


# --- background work -----------------------------------------------------------------------------------

class Wait(NamedTuple):
    """Whether the response waits for the end of the work."""

    wait: bool = False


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


class GcRequest(NamedTuple):
    """See `Client.gc`."""

    dry_run: bool = False
    empty_trash: bool = False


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


AUDIT = Streaming("AUDIT", Wait, AuditStep, Audited, _NEEDS, MAX_MESSAGE)
SCRUB = Streaming("SCRUB", Wait, ScrubStep, Scrubbed, _NEEDS, MAX_MESSAGE)
GC = Streaming("GC", GcRequest, AuditStep, Collected, _NEEDS, MAX_MESSAGE)
TEST_ALERTS = Verb("ALERTS test", NOTHING, dict[str, str], _NEEDS)
"""Returns the error of each target, or ""."""


# --- disks ---------------------------------------------------------------------------------------------

class DiskRequest(NamedTuple):
    """What to do with a disk, which is given by its id or path. `wait` is for a drain."""

    do: Literal["drain", "cancel", "forget", "accept"]
    disk: str
    wait: bool = False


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


class DiskUpgrade(NamedTuple):
    """The result of `Client.upgrade_disks`, by the members' names."""

    upgraded: list[str]
    """The members that have the current format now, also if they had it before."""
    failed: dict[str, str]
    """Why each of the others does not."""


class RecoverRequest(NamedTuple):
    """The disks of another node."""

    paths: Annotated[list[_Path], NOT_EMPTY, at_most(MAX_PATHS)]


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


DISK = Streaming("DISK", DiskRequest, DiskChange, DiskChange, _NEEDS, MAX_MESSAGE)
RELOAD = Streaming("DISK reload", NOTHING, Tick, DiskSettings, _NEEDS, MAX_MESSAGE)
UPGRADE = Verb("DISK upgrade", NOTHING, DiskUpgrade, _NEEDS, MAX_MESSAGE)
UPGRADE_NODE = Verb("DISK upgrade-node", NOTHING, DiskUpgrade, _NEEDS, MAX_MESSAGE)
RECOVER = Streaming("RECOVER", RecoverRequest, DiskRecovery, DiskRecovery, _NEEDS, MAX_MESSAGE)


# --- members -------------------------------------------------------------------------------------------

class DrainRequest(NamedTuple):
    """See `Client.drain`."""

    wait: bool = False
    cancel: bool = False
    dry_run: bool = False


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
    pins: list[LostPin]
    """Some of the pins that reference those blocks."""


class ImpactRequest(NamedTuple):
    """Has one of its fields."""

    member: str | None = None
    disk: str | None = None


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


class ByMember(NamedTuple):
    """The name or ID of a member; for REVOKE, also the ID of a client."""

    member: Word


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


class LeaderRequest(NamedTuple):
    """The next leader; by default any other voter."""

    member: str = ""


class LeaderInfo(NamedTuple):
    """The Raft leader, which orders changes to buckets."""

    id: str
    name: str


DRAIN = Streaming("DRAIN", DrainRequest, DrainStep, Drained, _NEEDS, MAX_MESSAGE)
CANSTOP = Streaming("CANSTOP", Tick, AuditStep, CanStop, _NEEDS, MAX_MESSAGE)
IMPACT = Streaming("IMPACT", ImpactRequest, Tick, Impact, _NEEDS, MAX_MESSAGE)
FORGET = Verb("FORGET", ByMember, Forgotten, _NEEDS)
REVOKE = Verb("REVOKE", ByMember, Revoked, _NEEDS)
LEADER = Verb("LEADER", LeaderRequest, LeaderInfo, _NEEDS, MAX_MESSAGE)


# --- lost metadata -------------------------------------------------------------------------------------

class Doubt(NamedTuple):
    """Something that only the operator can confirm, and that keeps a node from deleting anything."""

    kind: str
    consequence: str
    """What accepting it means, in whole sentences."""
    is_reported: bool = True
    """False if it soon ends by itself, so that `status` does not show it."""


class AcceptRequest(NamedTuple):
    """The body of ACCEPT."""

    kinds: Annotated[tuple[str, ...], at_most(8)] = ()
    """The doubts that the operator has seen and confirmed. Without any, nothing changes."""


class Doubts(NamedTuple):
    """The response to ACCEPT."""

    doubts: list[Doubt]
    """Those that the node had when it was asked."""
    obstacle: str = ""
    """Why lost metadata cannot be accepted now, and what to do; or empty."""


class LossAccepted(NamedTuple):
    """False if nothing was lost."""

    accepted: bool


ACCEPT = Verb("ACCEPT", AcceptRequest, Doubts, _NEEDS, MAX_MESSAGE)
ACCEPTLOSS = Verb("ACCEPTLOSS", NOTHING, LossAccepted, _NEEDS)


# --- declared buckets and keys -------------------------------------------------------------------------

MAX_DECLARATIONS = 1000
DOCUMENTS = ("policy", "cors", "lifecycle", "website", "notifications", "tags")
"""The settings whose values are JSON."""
SETTINGS = {
    "bucket": ("versioning", "lock", "quota", "parity", "encryption", *DOCUMENTS),
    "key": ("role", "buckets", "prefix", "name", "secret"),
}
NONE = "none"
"""The value that removes a setting. An empty one is refused, since it often comes from an unset variable."""


class Declaration(NamedTuple):
    """A section of the file."""

    kind: Literal["bucket", "key"]
    name: str
    settings: dict[str, str]


class ApplyRequest(NamedTuple):
    """The sections of a file."""

    declarations: Annotated[list[Declaration], at_most(MAX_DECLARATIONS)]
    dry_run: bool


class Applied(NamedTuple):
    """What happened to a bucket or an access key, or in a dry run would."""

    kind: str
    name: str
    outcome: str
    """`created`, `changed` or `unchanged`."""
    changes: list[str]
    """The settings that differed, each as `NAME = VALUE`. Long values are cut, and secrets hidden."""
    warnings: tuple[str, ...] = ()
    """Sentences on what the changes delete, expose, replace or make final."""


APPLY = Streaming("APPLY", ApplyRequest, Applied, NOTHING, _NEEDS, MAX_MESSAGE)
