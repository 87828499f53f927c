"""What a node answers about content and members: one NamedTuple a message, named as in docs/PROTOCOL.md section 5.

What it answers about its own upkeep is in `reports`; how they are checked, in `parsing`. Programs unpack them: how one
gets another field is in `grown`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.client.extra_fields import Grown
from p2pfs.client.notebook import readable
from p2pfs.core.ipld.cid import CID


class Progress(NamedTuple):
    """How far an operation is; what a `progress` callback is given."""

    bytes: int
    """Bytes of content handled so far."""
    size: int | None
    """Bytes in all; None when nobody can know (a pipe)."""


OnProgress = Callable[[Progress], None]


class Stored(NamedTuple):
    """The receipt of a store: what is where, durably."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    """Hex digest of the plain file, as sha256sum prints it; None for a directory."""
    blocks: int
    new_blocks: int
    new_bytes: int
    """Bytes of the blocks that no node had before."""
    replicas: int
    """The smallest number of durable copies of any block."""
    nodes: list[str]
    """Names of the nodes that hold some of it."""
    link: str | None = None
    """What to call it instead of its CID when it is encrypted; the key may be in it. `cid`, `blocks` and the rest are
    of what the nodes hold; `size` is the plain content's, and there is no `sha256`."""


class _Entry(NamedTuple):
    name: str
    cid: CID
    type: str
    """`file`, `directory` or `symlink`."""
    size: int | None
    """Bytes of a file; None for a directory."""
    link: str | None = None
    """Of an entry of an encrypted directory, whose `cid` is the directory's."""


class Entry(Grown, _Entry):
    """An entry of a directory."""

    mode: int | None = None
    """Permissions (12 bits), where they were stored with it."""
    mtime: list[int] | None = None
    """When it was changed last before it was stored, in seconds and nanoseconds, where that was stored with it."""


class Bucket(NamedTuple):
    """A bucket of the S3 door."""

    name: str
    objects: int
    bytes: int
    """Of all versions of its objects."""
    created: float
    """Wall clock in seconds."""


class Snapshot(NamedTuple):
    """A bucket as a directory that is pinned."""

    cid: CID
    name: str
    """The pin's."""
    size: int
    objects: int


class PinRow(NamedTuple):
    """A root that the cluster keeps."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    replicas: int
    blocks: int
    created: float
    """When it was pinned: wall clock in seconds."""


class Listed(NamedTuple):
    """A name by its newest version, or one of its versions."""

    cid: CID
    name: str
    """Empty: it has none."""
    size: int
    created: float
    """When it was stored: wall clock in seconds."""
    versions: int | None = None
    """How many there are of the name, where each is listed once."""
    type: str | None = None
    """`file`, `directory` or `symlink`; None where the node cannot tell at once."""
    until: float | None = None
    """Of a version that was removed: so long `restore` can bring it back."""
    expires: float | None = None
    """When it is removed by itself; None: never."""


class Version(NamedTuple):
    """One of the roots that were pinned under a name."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    replicas: int
    blocks: int
    created: float
    shared_blocks: int | None
    """Blocks that the version before it has, too; None for the oldest, and where it would take long to find out."""
    shared_bytes: int | None


class Transfer(NamedTuple):
    """A store or get that runs on a node."""

    kind: str
    """`store`, `import`, `restore`, `get` or `export`."""
    name: str
    """The name that it will have, or the REF that was asked for."""
    bytes: int
    """So far."""
    size: int | None
    """In all, where the node knows it."""
    since: float
    """Wall clock in seconds."""
    address: str
    """Where who asked is; empty at the control socket, where the HTTP door is, too."""


class _Stat(NamedTuple):
    cid: CID
    type: str
    size: int | None
    blocks: int
    bytes: int
    """Bytes of the distinct blocks, branches included."""
    entries: int | None
    target: str | None
    """Where a symbolic link points."""
    sha256: str | None
    pins: list[str]
    """Names under which exactly this root is pinned, newest first."""


class Stat(Grown, _Stat):
    """Figures of a root, or of something inside it."""

    total_size: int | None = None
    """Bytes of the file, or of all files below the directory."""
    created: float | None = None
    """When it was pinned last: wall clock in seconds."""
    expires: float | None = None
    """When the last of its pins is removed by itself; None: never."""
    mode: int | None = None
    """As of an `Entry`."""
    mtime: list[int] | None = None


class MemberRoom(NamedTuple):
    """The room of one member, in bytes; None: it did not say."""

    name: str
    state: str
    used: int | None
    free: int | None
    held: int | None
    """Of `used`: blocks that no pin wants any more, most of them of removed files."""


class _Room(NamedTuple):
    used: int
    free: int
    copies: int
    """Of each block, as a store gets them now."""
    fits: int
    """How much more content there is room for, in so many copies."""
    held: int
    until: float | None
    """When the last of what is held may be collected: wall clock in seconds."""
    members: list[MemberRoom]


class Room(Grown, _Room):
    """The room of the cluster, in bytes."""

    shortage: str = ""
    """Why blocks get fewer replicas than configured, and what to do; empty unless needed nodes are away."""


class Placement(NamedTuple):
    """Where one block should be and is."""

    cid: CID
    kind: str
    bytes: int | None
    owners: list[str]
    holders: list[str]
    missing: int


class Explanation(NamedTuple):
    """What the placements of all blocks of a root add up to."""

    cid: CID
    blocks: int
    bytes: int
    wanted: int
    """Copies that each block should have."""
    fewest: int
    below_wanted: int
    lost: int
    """Blocks that no member which answered has."""
    asked: int
    unreachable: list[str]
    advice: str


class ReadEnd(NamedTuple):
    """The end of a READ."""

    cid: CID
    size: int
    sent: int


class FetchEnd(NamedTuple):
    """The end of a FETCH."""

    cid: CID
    size: int
    kept_bytes: int
    """Bytes that were there already, and right."""


class ExportEnd(NamedTuple):
    """The end of an EXPORT."""

    cid: CID
    blocks: int


class _Peer(NamedTuple):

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
    """Wall clock in seconds."""
    rtt_ms: float | None
    clock_ahead_s: float = 0.0
    error: str = ""
    """What went wrong with it last, while that makes it less trusted."""


class Peer(Grown, _Peer):
    """A member of the cluster."""

    free: int | None = None
    """Bytes that it may still store."""


class _Removed(NamedTuple):
    cid: CID
    name: str


class Removed(Grown, _Removed):
    """A pin that was removed. Nothing else is known of an object, and of what an older node removed."""

    size: int | None = None
    created: float | None = None
    """When it was stored: wall clock in seconds."""
    until: float | None = None
    """So long `restore` can bring it back; None, too, for what was not removed, but would be."""


class Unpinned(NamedTuple):
    """The answer to UNPIN."""

    removed: list[Removed]


class Restored(NamedTuple):
    """A pin that was removed and is there again."""

    cid: CID
    name: str


class Repinned(NamedTuple):
    """The answer to RESTORE."""

    restored: list[Restored]


class ImportedRoot(NamedTuple):
    """A root of a CAR that was imported."""

    cid: CID
    name: str
    size: int | None
    type: str
    pinned: bool


class Imported(NamedTuple):
    """The receipt of an import."""

    roots: list[ImportedRoot]
    blocks: int
    new_blocks: int
    new_bytes: int
    replicas: int
    """Durable copies of the rarest block below the roots."""


readable(globals())
