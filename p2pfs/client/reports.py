"""What a node says about its upkeep, as typed values: STATUS, and the verbs that run its background work now."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.client.extra_fields import Grown
from p2pfs.client.notebook import readable
from p2pfs.core.health import Figures, Problem
from p2pfs.core.ipld.cid import CID
from p2pfs.core.raft.group_view import LedgerView


class AuditStep(NamedTuple):
    """How far a pass of the audit is; what a `progress` callback is given."""

    phase: str
    """`walk`, `compare`, `repair` or `collect`; `ask` of `can_stop`, `raise` of `raise_copies`."""
    done: int
    """Of `total`, in this phase."""
    total: int
    fetched_bytes: int
    """Since the node was started."""
    left_bytes: int
    """What is still to be fetched, as far as it is known by now."""


class Audited(NamedTuple):
    """What a pass of the audit found and did."""

    pins: int
    blocks: int
    """Distinct blocks that the pins want, whichever node they are on."""
    bytes: int
    fetched_blocks: int
    fetched_bytes: int
    given_up_blocks: int
    """Dropped because others own them and hold them."""
    given_up_bytes: int
    collected_blocks: int
    """Dropped because no pin wants them."""
    collected_bytes: int
    missing_blocks: int
    """What this node should hold and still does not."""
    missing_bytes: int
    unreadable: list[CID]
    """Roots below which a branch cannot be read."""
    held_up: str
    """Why nothing was collected; empty when nothing stood in the way."""
    seconds: float
    is_done: bool
    """False when the pass has only begun: then the figures say nothing yet."""


class ScrubStep(NamedTuple):
    """How far a scrub is."""

    done: int
    """Shards, of `total`."""
    total: int
    blocks: int
    bytes: int
    bad_blocks: int


class Scrubbed(NamedTuple):
    """What a scrub found."""

    blocks: int
    bytes: int
    bad_blocks: int
    """Bad copies, all in quarantine now."""
    healed_blocks: int
    """Those of them that were fetched again."""
    seconds: float
    is_done: bool
    """False when it has only begun."""


class Collected(NamedTuple):
    """What was collected, or in a dry run would be."""

    collected_blocks: int
    collected_bytes: int
    waiting_blocks: int
    """Unwanted, and not collected: still in their grace, kept for `restore`, or held up."""
    waiting_bytes: int
    held_up: str
    """Why nothing is collected; empty when nothing stands in the way."""
    dry_run: bool


class _DrainStep(NamedTuple):
    left_blocks: int
    left_bytes: int


class DrainStep(Grown, _DrainStep):
    """What the others still have to take over."""

    waits_for: str = ""
    """Who lacks it, and why, for people."""


class _Drained(NamedTuple):
    is_draining: bool
    is_drained: bool
    """Nothing is left here that has fewer copies elsewhere than wanted: the node can be stopped."""
    left_blocks: int
    left_bytes: int


class Drained(Grown, _Drained):
    """How far a drain is."""

    waits_for: str = ""
    """As of DrainStep."""


class OnlyHere(NamedTuple):
    """A pin some of whose blocks are on one node alone."""

    cid: CID
    name: str
    blocks: int
    bytes: int


class CanStop(NamedTuple):
    """Would anything be missed while the node is off?"""

    can_stop: bool
    reasons: list[str]
    """What speaks against it."""
    remarks: list[str]
    """What cannot be done meanwhile, and would be no better later."""
    only_here_blocks: int
    """Wanted blocks that no other member says to hold."""
    only_here_bytes: int
    pins: list[OnlyHere]
    """Some of the pins that want them."""


class Raised(NamedTuple):
    """Pins that want more copies than before."""

    pins: int
    replicas: int


class Forgotten(NamedTuple):
    """A member that was struck from the list."""

    id: str
    name: str


class Revoked(NamedTuple):
    """A member or client that gets nothing any more."""

    id: str
    name: str
    """Empty for a client, and for a member that is not on the list any more."""
    untold: list[str]
    """Members that did not confirm to know it; they will, when they meet one that does."""


class Granted(NamedTuple):
    """Who may use the cluster from now on."""

    id: str
    """The hash of its key: what can be revoked."""
    name: str
    role: str
    expires: int
    """Wall clock in seconds."""
    path: str
    """The folder with its key and certificate."""


class Signed(NamedTuple):
    """What a node answers to a request for a certificate."""

    id: str
    name: str
    role: str
    expires: int
    certificate: str
    """PEM, as the next one."""
    ca: str


class Invited(NamedTuple):
    """An invitation for a machine that is to join the cluster."""

    token: str
    """One word for `p2pfs-node join`. Who has it can become a member until it expires: a secret."""
    id: str
    expires: int
    """Unix time in seconds."""
    once: bool
    """It lets one machine in, and no second one."""
    cluster: str
    """Fingerprint of the cluster's authority."""
    address: str
    """Where the machine will connect to."""


class _AccessToken(NamedTuple):
    token: str
    """One word: `Authorization: Bearer TOKEN`. Who has it has its rights until it expires: a secret."""
    id: str
    """What `revoke` takes it back by."""
    role: str
    expires: int
    """Unix time in seconds."""
    url: str
    """Where this node's HTTP door is; empty while it has none. Other nodes of the cluster take the token, too."""


class AccessToken(Grown, _AccessToken):
    """A token for HTTP."""

    why_closed: str = ""
    """Why the node has no HTTP door."""


class BucketQuota(NamedTuple):
    """How much a bucket holds and may hold."""

    name: str
    bytes: int
    """Of all versions of its objects, and of parts that were uploaded."""
    quota: int
    """0: as much as there is room for."""


class AccessKey(NamedTuple):
    """An access key for S3 clients."""

    access_key: str
    role: str
    bucket: str
    """The one that it is for; empty: all."""
    created: float
    """Wall clock in seconds."""


class NewAccessKey(NamedTuple):
    """An access key that was made just now, with the secret that signs requests."""

    access_key: str
    secret_key: str
    role: str
    bucket: str

    def __repr__(self) -> str:
        return f"NewAccessKey({self.access_key!r}, role={self.role!r}, bucket={self.bucket!r})"


class LostPin(NamedTuple):
    """A pin some of whose blocks no member has any more."""

    cid: CID
    name: str
    blocks: int
    """How many of them are lost."""
    bytes: int


class AuditState(NamedTuple):
    """The audit as `status` shows it."""

    is_running: bool
    phase: str
    done: int
    total: int
    last_end: float | None
    """Wall clock in seconds; None before the first pass was through."""
    last_s: float | None
    """How long that pass took."""
    is_current: bool
    """It has seen the last change of members and pins."""
    held_up: str
    unreadable: list[CID]


class _ScrubState(NamedTuple):
    oldest_s: float | None
    """No block was verified longer ago than this; None when that is unknown."""
    period_s: float
    blocks: int
    """Read since the node was started."""
    bytes: int
    bad_blocks: int
    is_running: bool


class ScrubState(Grown, _ScrubState):
    """The scrub as `status` shows it."""

    done: int | None = None
    """Shards, of `total`, while one that was asked for is under way."""
    total: int | None = None


class _Status(NamedTuple):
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
    """What has to be copied or moved still, in the whole cluster."""
    time_to_go_s: float | None = None
    """Until that is done; None when it cannot be known."""
    health: Figures | None = None
    """What the audits of all nodes found, added up."""
    lost_pins: list[LostPin] | None = None
    audit: AuditState | None = None
    scrub: ScrubState | None = None
    is_draining: bool | None = None


class Status(Grown, _Status):
    """Health of node and cluster; docs/MONITORING.md explains each field. Older nodes leave out what has a default."""

    scarce_pins: int | None = None
    """Pins that want fewer copies than `replicas`."""
    problems: list[Problem] | None = None
    """Faults that nodes report of themselves, the worst first. Their texts are among `reasons`, too."""
    shortage: str | None = None
    """That too few nodes are left for `replicas`, and what to do; among `reasons`, too. Empty: there are enough."""
    ledger: LedgerView | None = None
    """Leader, voters and lag; None also until the first bucket or access key is created."""


class Reach(NamedTuple):
    """Whether a node could just now talk to another member, by a connection of its own."""

    name: str
    id: str
    error: str
    """Why not; empty: it could."""


class _Facts(NamedTuple):
    name: str
    id: str
    version: str


class Facts(Grown, _Facts):
    """What a node runs on and with. None: it did not say, because it is of an older version, or does not answer."""

    state: str | None = None
    """As the node that was asked sees it."""
    error: str | None = None
    """Why no more is known of it."""
    is_older: bool | None = None
    """Its version does not know the question; nothing is wrong with it."""
    clock_ahead_s: float | None = None
    """Its clock less that of the node that was asked."""
    uptime_s: float | None = None
    python: str | None = None
    settings: dict[str, str] | None = None
    """Options that all nodes should have alike, by `section.key`."""
    open_files: int | None = None
    max_open_files: int | None = None
    connections: int | None = None
    max_connections: int | None = None
    late_s: float | None = None
    """How late it came to what was due, at worst, while it was asked: it is short of CPU, or swaps."""
    memory_bytes: int | None = None
    available_bytes: int | None = None
    """Memory that its machine has left."""
    stored_bytes: int | None = None
    free_bytes: int | None = None
    free_files: int | None = None
    """Inodes that its disk has left; None also where they are not limited."""
    file_system: str | None = None
    """The type of the data directory's, as `ext4`."""
    write_s: float | None = None
    """What it took to make 4 KiB durable there."""
    disk_fault: str | None = None
    """Why its disk takes nothing; empty: it does."""
    reach: list[Reach] | None = None


readable(globals())
