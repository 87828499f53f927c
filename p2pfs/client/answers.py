"""The results that the library arranges itself. Each subject's `verbs.py` has those that come from the node."""

from typing import NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.pattern_check import UnmatchedPattern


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
    encrypted: bool = False
    """Whether a client has encrypted it. `cid`, `size` and `sha256` then describe the ciphertext."""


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
    encrypted: bool = False
    """As in `PinRow`."""
    version: str | None = None
    """Its ID, for `NAME@ID`. An unnamed pin has none."""
    author: str | None = None
    """The certificate, login or local user that has stored it, if that is known."""
    tags: tuple[str, ...] = ()
    confirmed: float | None = None
    """When the same content was last stored."""
    is_forked: bool = False
    """In a name's history: whether the next version was stored without knowledge of this one."""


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
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    """The prefixes of the role `limited`."""
    is_recorded: bool = False
    """Whether `grants` lists it. If not, keep its ID for a revocation."""


class BucketQuota(NamedTuple):
    """A bucket's usage and quota."""

    name: str
    bytes: int
    """Total size of all object versions and uploaded parts."""
    quota: int
    """The limit in bytes, or 0 for no limit."""


class StoredObjects(NamedTuple):
    """The result of storing a directory in a bucket."""

    name: str
    """`s3://BUCKET/PREFIX/`."""
    objects: int
    size: int
    left_out: list[SkippedEntry]
    """Entries that cannot be objects or could not be read, and files that kept changing."""
    empty_directories: int
    """The number of empty directories. They are not stored, because a bucket has only objects."""
    excluded: int
    """This and the next two are as in `Stored`."""
    excluded_paths: list[str] | None
    unmatched: list[UnmatchedPattern]


class FetchedObjects(NamedTuple):
    """The result of downloading a folder of a bucket. The counts are of files, as for an update."""

    path: str
    new: int
    changed: int
    same: int
    deleted: int
    kept: int
    folder_markers: int
    """Empty objects whose keys end with a slash. They become directories."""
    left_out: list[SkippedEntry]
    """The objects that cannot be files, each with its key as `path`; then those of `Updated.left_out`."""
    changes: list[Change] | None
    """In a dry run, what would be written and deleted."""
    fetched_bytes: int
    reused_bytes: int


class InFolder(NamedTuple):
    """A subfolder, the newest version of a pin, or an entry of a stored directory."""

    name: str
    cid: CID | None
    type: str
    """`folder`, which has only a name, `file`, `directory` or `symlink`."""
    size: int | None
    created: float | None
    encrypted: bool = False
    """As in `PinRow`."""


class Updated(NamedTuple):
    """Counts of the files and symbolic links that an update handled, or would handle in a dry run."""

    path: str
    new: int
    changed: int
    same: int
    deleted: int
    kept: int
    """Local-only entries that were left alone."""
    changes: list[Change] | None = None
    """In a dry run, what would be written and deleted, sorted by path."""
    left_out: list[SkippedEntry] = []  # noqa: RUF012 - never changed in place
    """The files of nodes, which were not touched, and what `delete` kept because it is not known to be deleted."""
    fetched_bytes: int = 0
    reused_bytes: int = 0
    """The content that was on this machine already. Both are 0 in a dry run."""
