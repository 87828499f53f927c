"""The verbs that store, read, list and remove what a REF means (docs/internals/PROTOCOL.md section 5)."""

import math
from typing import Annotated, NamedTuple

from p2pfs.buckets.names import check_text
from p2pfs.buckets.verbs import Bucket, ByBucket, ListedObject, WireContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import at_most, between
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.protocol.arguments import OPTIONAL_INT, CidWord, NumberWord, Word
from p2pfs.protocol.rights import Right, check_role
from p2pfs.protocol.verbs import MAX_MESSAGE, MAX_SMALL, NOTHING, Progress, Streaming, Tick, Verb
from p2pfs.transfers.verbs import LeftOut, StoreProgress

MAX_REPLICAS = 64
MAX_PAGE = 1000

_Role = Annotated[str, check_role]
_Text = Annotated[str, check_text]
_Limit = Annotated[int, between(1, MAX_PAGE)]
Replicas = Annotated[int, between(1, MAX_REPLICAS)]


class ByRef(NamedTuple):
    """A request about what a REF means."""

    ref: Word


# --- storing -------------------------------------------------------------------------------------------

class StoreOptions(NamedTuple):
    """The options of a STORE or IMPORT: see `Client.store`."""

    name: str = ""
    replicas: Replicas | None = None
    parity: str | None = None
    chunker: str | None = None
    hash: str | None = None
    dry_run: bool = False
    role: _Role | None = None
    """The end user's role, when a gateway acts for a user with fewer rights than its own."""
    pinned: bool = True
    """False for content that a bucket will reference."""
    sha256: bool = True
    keep: int | None = None
    expires_s: float | None = None
    notes: bool = False
    """Whether a NOTES record follows the root."""
    reports_links: bool = False
    """Whether the client wants the link of each file that it sends, to remember it."""
    tags: tuple[str, ...] = ()
    if_version: str | None = None
    append: bool = False
    author: str = ""
    """The end user for whom a gateway acts."""


class Receipt(NamedTuple):
    """The part of `Stored` that the node knows."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    blocks: int
    new_blocks: int
    new_bytes: int
    replicas: int
    nodes: list[str]
    left_out: tuple[LeftOut, ...] = ()
    disk_replicas: int | None = None
    coding: str | None = None
    survives: Survival | None = None
    reused_bytes: int = 0
    version: str | None = None
    is_unchanged: bool = False
    directory: str | None = None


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
    survives: Survival | None = None
    """The failures that the stripes could survive when they were written. None if there are none."""


class LinkRequest(NamedTuple):
    """Makes the file at a REF the object `s3://BUCKET/KEY`."""

    ref: Word
    name: Word


class KeyedLinkRequest(NamedTuple):
    """Like `LinkRequest`. The body is the key with which the caller has encrypted the content, if it has."""

    cid: CidWord
    name: Word
    body: bytes


class FullLinkRequest(NamedTuple):
    """Like `KeyedLinkRequest`, with the last two fields of a `BatchedObject`. The body may be empty."""

    cid: CidWord
    name: Word
    is_private: NumberWord
    write_id: Word
    body: bytes


class Linked(NamedTuple):
    """A new object."""

    cid: CID
    name: str
    size: int


class Snapshot(NamedTuple):
    """A bucket's contents, pinned as a directory."""

    cid: CID
    name: str
    """Name of the pin."""
    size: int
    objects: int
    encrypted: int = 0
    """How many of the objects have SSE-C. Their files hold ciphertext."""


STORE = Streaming("STORE", StoreOptions, StoreProgress, Receipt, Right.STORE, MAX_MESSAGE, streams_in=True)
IMPORT = Streaming("IMPORT", StoreOptions, Progress, Imported, Right.STORE, MAX_MESSAGE, streams_in=True)
OBJECT = Streaming("OBJECT", LinkRequest, Progress, Linked, Right.STORE)
OBJECTWITHKEY = Streaming("OBJECTWITHKEY", KeyedLinkRequest, Progress, Linked, Right.STORE, MAX_SMALL)
"""Only clients of 0.10.0 send this and OBJECT."""
LINKOBJECT = Streaming("LINKOBJECT", FullLinkRequest, Progress, Linked, Right.STORE, MAX_SMALL)
SNAPSHOT = Streaming("SNAPSHOT", ByBucket, Progress, Snapshot, Right.STORE)


# --- reading -------------------------------------------------------------------------------------------

class ByCid(NamedTuple):
    """A request for a block."""

    cid: CidWord


class ReadRange(NamedTuple):
    """A range of a file. Without a length, it goes to the end."""

    ref: Word
    offset: NumberWord
    length: Annotated[int | None, OPTIONAL_INT]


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
    """Up to a hundred names under which exactly this root is pinned, newest first."""
    total_size: int | None = None
    """Size in bytes of the file, or of all files below the directory."""
    created: float | None = None
    """When the version was stored, or for a CID its newest pin, as Unix time in seconds."""
    expires: float | None = None
    """When its last pin is removed automatically. None if it never expires."""
    mode: int | None = None
    """The 12 permission bits, if they were stored."""
    mtime: list[int] | None = None
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`, as in `Stored`."""
    encryption: str | None = None
    """For an encrypted object, `AES256`, `aws:kms` or `SSE-C`. `cid` and `bytes` then describe the ciphertext.

    For what a client has encrypted, what opens it: `link`, `key-file` or `passphrase`; `client` if that is not known.
    """
    version: str | None = None
    """The ID of the version that the REF has selected by a name. It and the next two are as in `Listed`."""
    author: str | None = None
    tags: tuple[str, ...] = ()


class Resolved(NamedTuple):
    """What a REF means. The fields after `cid` are those of `Entry`."""

    cid: CID
    type: str
    size: int | None
    mode: int | None = None
    mtime: list[int] | None = None
    trail: tuple[CID, ...] = ()
    """The root, followed by the CID of each segment of the path."""
    is_object: bool = False


class Notes(NamedTuple):
    """What the stores of some content knew about their source. `path` leads from their root to the REF."""

    cid: CID
    path: list[str]
    notes: list[str]


MAX_ROOTS = 4096


class ProofRequest(NamedTuple):
    """A CID that a limited caller has been refused, and the roots below which it may be, the likeliest first."""

    cid: CID
    roots: Annotated[list[CID], at_most(MAX_ROOTS)]


PROVE = Streaming("PROVE", ProofRequest, Tick, bool, Right.READ, MAX_MESSAGE)
READ = Streaming("READ", ReadRange, bytes, ReadEnd, Right.READ)
READS = Verb("READS", bytes, bytes, Right.READ, MAX_MESSAGE)
"""Takes a list of CIDs, and returns a batch of those that are small files (`protocol/block_batch.py`)."""
BLOCK = Verb("BLOCK", ByCid, bytes, Right.READ)
FETCH = Streaming("FETCH", ByRef, Progress, FetchEnd, Right.READ | Right.LOCAL, takes_descriptor=True)
EXPORT = Streaming("EXPORT", ByRef, bytes, ExportEnd, Right.READ)
OBJECTKEY = Verb("OBJECTKEY", ByRef, WireContent, Right.READ)
RESOLVE = Streaming("RESOLVE", ByRef, bytes, Resolved, Right.READ)
STAT = Verb("STAT", ByRef, Stat, Right.READ)
STATOBJECT = Verb("STATOBJECT", ByRef, Stat, Right.READ)
NOTES = Verb("NOTES", ByRef, Notes, Right.READ)
LIST = Streaming("LIST", ByRef, Entry, NOTHING, Right.READ)
LIST_BUCKETS = Streaming("LIST", ByRef, Bucket, NOTHING, Right.READ)
"""The rows of LIST for the REF `s3://`."""


# --- listing -------------------------------------------------------------------------------------------

class ListedPin(NamedTuple):
    """All that the listings say of a pin. The library's `PinRow` and `Listed` explain the fields."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    replicas: int
    blocks: int
    created: float
    coding: str | None = None
    expires: float | None = None
    until: float | None = None
    versions: int | None = None
    type: str | None = None
    encrypted: bool = False
    version: str | None = None
    author: str | None = None
    tags: tuple[str, ...] = ()
    confirmed: float | None = None
    is_forked: bool = False


class PageRequest(NamedTuple):
    """Selects a page of pins, newest first."""

    limit: _Limit
    after: str | None = None
    name: str | None = None
    removed: bool = False
    """List what `restore` can bring back: removed versions of `name`, or without a name, the removed names."""
    ref: str | None = None
    """With `removed`, list only what `restore` of this REF would bring back."""
    newest: bool = False
    """List only the newest version of each name."""
    pattern: str | None = None
    """List only names that match this glob pattern."""
    begins: str | None = None
    """List the names with this prefix instead of pins. Shell completion has 100 ms for that."""


class PinPage(NamedTuple):
    """A page of pins, or of names."""

    pins: tuple[ListedPin, ...] = ()
    next: str | None = None
    """The `after` of the next page, or None on the last."""
    names: tuple[str, ...] = ()


class ByName(NamedTuple):
    """A request about a pin's name."""

    name: Word


class Version(NamedTuple):
    """One version of a name. The last three fields are as in `Listed`."""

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
    version: str | None = None
    author: str | None = None
    tags: tuple[str, ...] = ()


class FolderRequest(NamedTuple):
    """Selects a page, as `Scan` does."""

    bucket: _Text = ""
    """Empty for pins."""
    folder: _Text = ""
    start: _Text = ""
    limit: _Limit = MAX_PAGE
    begins: _Text = ""
    with_deleted: bool = False
    """Also list the keys that have only older versions."""
    is_lookup: bool = False
    """Whether the caller looks for the name `start`, and takes a page without it as proof that it does not exist."""


class FolderEntry(NamedTuple):
    """A subfolder, or the newest version of a pin or an object."""

    name: str
    """In full. That of a subfolder ends with a slash."""
    cid: CID | None = None
    size: int = 0
    created: float = 0.0
    is_folder: bool = False
    has_folder: bool = False
    """Whether there is also a subfolder of this name."""
    is_encrypted: bool = False
    content: WireContent | None = None
    """What OBJECTKEY would return."""
    error: str = ""
    """Why an encrypted object's key is unavailable, or that a pin's path has another content too."""

    @classmethod
    def of(cls, listed: ListedObject) -> FolderEntry:
        """Describe a version of an object."""
        it, content, error = listed
        return cls(it.name, it.cid, it.size, it.created, is_encrypted=it.is_encrypted, content=content, error=error)


class FolderPage(NamedTuple):
    """A page of a folder."""

    entries: list[FolderEntry]
    next: str | None
    """The `start` of the next page, or null. A page before the last may be short or empty."""


class Overlap(NamedTuple):
    """A stored directory, and the first of the names that lie inside it."""

    directory: str
    name: str
    advice: str
    """The command that resolves it."""


OVERLAPS = Streaming("OVERLAPS", NOTHING, Tick, list[Overlap], Right.READ)
"""Returns the first few."""
PINS = Streaming("PINS", NOTHING, ListedPin, NOTHING, Right.READ)
PAGE = Verb("PAGE", PageRequest, PinPage, Right.READ, MAX_MESSAGE)
VERSIONS = Streaming("VERSIONS", ByName, Version, NOTHING, Right.READ)
FOLDER = Verb("FOLDER", FolderRequest, FolderPage, Right.READ, MAX_MESSAGE)


# --- removing ------------------------------------------------------------------------------------------

class RemoveRequest(NamedTuple):
    """Selects the pins to remove."""

    ref: str
    keep_last: int = 0
    """Keep this many of the newest versions of a name."""
    older_than_s: Annotated[float, between(0, math.inf)] = 0
    """Remove only versions that were last stored longer ago than this."""
    dry_run: bool = False
    patterns: bool = False
    """Treat `ref` as a glob pattern if no pin has exactly that name."""
    recursive: bool = False
    """Remove `ref` with all names, or all objects, in the folder that it is."""
    if_version: str | None = None
    """Remove nothing unless `ref` is a name whose newest version has this ID."""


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


class RenameRequest(NamedTuple):
    """Moves all versions of a name to another, or with final slashes those of each name in a folder."""

    name: str
    to: str
    replaces: bool = False
    """Whether the new name may exist. Its own versions then become the earlier ones."""
    is_exact: bool = False
    """Whether both are names as they stand, and never folders."""
    dry_run: bool = False


class Renamed(NamedTuple):
    """The response to RENAME."""

    names: int
    versions: int


RENAME = Streaming("RENAME", RenameRequest, Tick, Renamed, Right.ADMINISTER, MAX_MESSAGE)
UNPIN = Verb("UNPIN", ByRef, Unpinned, Right.ADMINISTER)
REMOVE = Streaming("REMOVE", RemoveRequest, Removed, NOTHING, Right.ADMINISTER, MAX_MESSAGE)
RESTORE = Streaming("RESTORE", ByRef, Progress, Repinned, Right.STORE)
