"""Typed responses about content and members: named as in docs/internals/PROTOCOL.md section 5.

`reports` has the responses about maintenance. A field that a node of the last release omits needs a default.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.client.notebook import add_notebook_repr
from p2pfs.client.parity_answers import ConvertStep, Copy, Parity, StripePlacement, Stripes, Survives
from p2pfs.disks.disk_report import DiskReport
from p2pfs.formats.ipld.cid import CID


class Progress(NamedTuple):
    """The progress of an operation, as passed to a `progress` callback."""

    bytes: int
    """Bytes of content processed so far."""
    size: int | None
    """Total bytes, or None if unknown (as for a pipe)."""


OnProgress = Callable[[Progress], None]


class Entry(NamedTuple):
    """An entry of a directory."""

    name: str
    cid: CID
    type: str
    """`file`, `directory` or `symlink`."""
    size: int | None
    """File size in bytes. None for a directory."""
    link: str | None = None
    """The link of an entry in an encrypted directory. `cid` is then the directory's CID."""
    mode: int | None = None
    """The 12 permission bits, if they were stored."""
    mtime: list[int] | None = None
    """Modification time as seconds and nanoseconds, if it was stored."""


class Bucket(NamedTuple):
    """An S3 bucket."""

    name: str
    objects: int
    bytes: int
    """Total size of all object versions."""
    created: float
    """Unix time in seconds."""


class Snapshot(NamedTuple):
    """A bucket's contents, pinned as a directory."""

    cid: CID
    name: str
    """Name of the pin."""
    size: int
    objects: int
    encrypted: int = 0
    """How many of the objects have SSE-C. Their files hold ciphertext."""


class PinRow(NamedTuple):
    """A pin: a root that the cluster retains."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    replicas: int
    blocks: int
    created: float
    """When it was pinned, as Unix time in seconds."""
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`. `replicas` then applies to blocks outside stripes."""


class Listed(NamedTuple):
    """A row of a listing: a name with its newest version, or one version of a name."""

    cid: CID
    name: str
    """Empty for an unnamed pin."""
    size: int
    created: float
    """When it was stored, as Unix time in seconds."""
    versions: int | None = None
    """Number of versions, in listings that show each name once."""
    type: str | None = None
    """`file`, `directory` or `symlink`. None if the node cannot determine it immediately."""
    until: float | None = None
    """For a removed version, the time until which `restore` can recover it."""
    expires: float | None = None
    """When it is removed automatically. None if it never expires."""
    replicas: int | None = None
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""


class Version(NamedTuple):
    """One of the roots pinned under a name."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    replicas: int
    blocks: int
    created: float
    shared_blocks: int | None
    """Blocks shared with the previous version. None for the oldest version, or if counting would take too long."""
    shared_bytes: int | None
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""


class Transfer(NamedTuple):
    """A store or get in progress on a node."""

    kind: str
    """`store`, `import`, `restore`, `get` or `export`."""
    name: str
    """The name being stored, or the REF being read."""
    bytes: int
    """Bytes transferred so far."""
    size: int | None
    """Total bytes, if the node knows them."""
    since: float
    """Start time, as Unix time in seconds."""
    address: str
    """The client's address. Empty for the control socket, which the HTTP gateway also uses."""


class Stat(NamedTuple):
    """Information about a root or a path inside it."""

    cid: CID
    type: str
    size: int | None
    blocks: int
    bytes: int
    """Total size of the distinct blocks, including branch blocks."""
    entries: int | None
    target: str | None
    """Target of a symbolic link."""
    sha256: str | None
    pins: list[str]
    """Names under which exactly this root is pinned, newest first."""
    total_size: int | None = None
    """Size in bytes of the file, or of all files below the directory."""
    created: float | None = None
    """When it was last pinned, as Unix time in seconds."""
    expires: float | None = None
    """When its last pin is removed automatically. None if it never expires."""
    mode: int | None = None
    """The 12 permission bits, if they were stored."""
    mtime: list[int] | None = None
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""
    encryption: str | None = None
    """For an encrypted object, `AES256`, `aws:kms` or `SSE-C`. `cid` and `bytes` then describe the ciphertext."""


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
    stripes: Stripes | None = None
    """The erasure-coded content of the whole cluster."""
    is_counting: bool = False
    """Whether `held` still lacks recent removals."""
    temporary: int | None = None
    """The part of `used` that is surplus copies of the blocks of stripes. They are dropped without an operator."""
    conversions: ConvertStep | None = None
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
    copies: list[Copy] | None = None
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
    survives: Survives | None = None
    """With parity, what all its blocks survive where they are now."""
    stored_bytes: int | None = None
    """With `survives`, the space that its blocks and their share of the parity take on all nodes."""
    stripes: Stripes | None = None
    """The stripes that its leaves are in, including what they hold of other files."""


class ReadEnd(NamedTuple):
    """The final response to READ."""

    cid: CID
    size: int
    sent: int


class FetchEnd(NamedTuple):
    """The final response to FETCH."""

    cid: CID
    size: int
    kept_bytes: int
    """Bytes that were already present and correct."""


class ExportEnd(NamedTuple):
    """The final response to EXPORT."""

    cid: CID
    blocks: int
    encrypted: bool = False
    """Whether the REF names an object with SSE-C."""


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


class Removed(NamedTuple):
    """A removed pin. For an object, only `cid` and `name` are set."""

    cid: CID
    name: str
    size: int | None = None
    created: float | None = None
    """When it was stored, as Unix time in seconds."""
    until: float | None = None
    """The time until which `restore` can recover it. Also None in a dry run."""


class Unpinned(NamedTuple):
    """The response to UNPIN."""

    removed: list[Removed]


class Restored(NamedTuple):
    """A removed pin that was restored."""

    cid: CID
    name: str
    was_removed: bool = True
    """False if there was nothing to restore, and this is the pin that exists."""


class Repinned(NamedTuple):
    """The response to RESTORE."""

    restored: list[Restored]


class ImportedRoot(NamedTuple):
    """A root of an imported CAR."""

    cid: CID
    name: str
    size: int | None
    type: str
    pinned: bool


class Imported(NamedTuple):
    """The result of a CAR import."""

    roots: list[ImportedRoot]
    blocks: int
    new_blocks: int
    new_bytes: int
    replicas: int
    """The lowest number of durable replicas of any block below the roots."""
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""
    survives: Survives | None = None
    """The failures that the stripes could survive when they were written. None if there are none."""


add_notebook_repr(globals())
