"""The verbs with which a file system handles many names in one request (docs/internals/PROTOCOL.md section 5)."""

from typing import Annotated, NamedTuple

from p2pfs.buckets.verbs import MAX_WRITE_ID
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import at_most
from p2pfs.pins.verbs import Replicas
from p2pfs.protocol.block_batch import MAX_BLOCKS_PER_BATCH
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Progress, Streaming, Verb

MAX_PATHS = 1000


class Paths(NamedTuple):
    """Each is a name, `NAME@DATE` or a CID, and may go on with a path inside it. None means an object."""

    paths: Annotated[list[str], at_most(MAX_PATHS)]
    is_certain: bool = True
    """Whether the answer must hold for the cluster. Otherwise it is what this node knows, even if it is cut off."""


class Found(NamedTuple):
    """What a path means. Without `cid` and `is_folder`, there is no such path."""

    is_folder: bool = False
    """Whether there are names that begin with the path and a slash."""
    root: CID | None = None
    """That of the version which is at the path or above it, even if it has no such entry."""
    inside: str = ""
    """The end of the path, which leads on from the root."""
    is_name: bool = False
    """Whether the rest of the path is a name, and not a date or a CID."""
    cid: CID | None = None
    type: str = "directory"
    size: int = 0
    created: float | None = None
    is_private: bool = False
    """Whether other users could not read it at its source, or its version does not say."""
    is_encrypted: bool | None = None
    """Whether a client has encrypted the root. None from a node of 0.10.0."""
    version: str | None = None
    """The ID of that version, if the path begins with a name."""
    is_in_directory: bool = False
    """Whether the path lies inside a stored directory, which need not have it."""


class SmallPin(NamedTuple):
    """An item of PUTPINS."""

    name: str
    is_private: bool = False


class SmallPinOptions(NamedTuple):
    """The first item of PUTPINS, which has no content. The fields are as in `StoreOptions` and `PreviousQuery`."""

    replicas: Replicas | None = None
    parity: str | None = None
    keep: int | None = None
    expires_s: float | None = None
    chunker: str | None = None
    default_chunker: str | None = None


class SmallLink(NamedTuple):
    """A stored file of one small leaf, and its key in a bucket."""

    key: str
    cid: CID
    is_private: bool = False


class SmallLinks(NamedTuple):
    """Makes objects of stored files."""

    bucket: str
    links: Annotated[list[SmallLink], at_most(MAX_BLOCKS_PER_BATCH)]
    write_id: Annotated[str, at_most(MAX_WRITE_ID)] = ""
    """See `Object.write_id`."""


class Omitted(NamedTuple):
    """The keys whose files are no small leaves, or could not be read in time. LINKOBJECT takes those."""

    keys: list[str]


LINKOBJECTS = Verb("LINKOBJECTS", SmallLinks, Omitted, Right.STORE, MAX_MESSAGE)
LOOKUP = Streaming("LOOKUP", Paths, Found, NOTHING, Right.READ, MAX_MESSAGE)
PUTPINS = Streaming("PUTPINS", bytes, Progress, NOTHING, Right.STORE, MAX_MESSAGE)
"""Takes a batch as in `protocol/object_batch.py`."""
