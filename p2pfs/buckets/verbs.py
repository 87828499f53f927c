"""The verbs with which clients use buckets without an S3 gateway (docs/internals/PROTOCOL.md section 5)."""

from typing import Annotated, Any, NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, at_most
from p2pfs.protocol.arguments import Word
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb

WireContent = dict[str, Any]
"""An `EncryptedContent` as JSON. That class would slow the start of every command."""


class Bucket(NamedTuple):
    """An S3 bucket."""

    name: str
    objects: int
    bytes: int
    """Total size of all object versions."""
    created: float
    """Unix time in seconds."""


class NewBucket(NamedTuple):
    """A bucket to create."""

    bucket: str
    object_lock: bool = False


class BucketName(NamedTuple):
    """A bucket to delete."""

    bucket: str


class ByBucket(NamedTuple):
    """A request about a bucket."""

    bucket: Word


class ParityRequest(NamedTuple):
    """Asks for a bucket's parity setting, after changing it if one is given."""

    bucket: str
    setting: str | None = None


class BucketParity(NamedTuple):
    """How a bucket stores new objects."""

    name: str
    setting: str
    """`K+M`, `off` for replicas, or `default` if the bucket follows `[cluster] parity`."""
    parity: str | None
    """The code in effect, or None for replicas."""
    replicas: int
    """The replicas of each block that is in no stripe."""


class Encrypts(NamedTuple):
    """Whether a bucket takes only encrypted objects."""

    encrypts: bool


class ObjectsRequest(NamedTuple):
    """Selects the objects whose names begin with `s3://BUCKET/PREFIX`."""

    prefix: str
    versions: bool
    keys: bool = False
    """Whether the rows of encrypted objects get `content` or `error`."""


class ObjectVersion(NamedTuple):
    """A version of an object, or a delete marker."""

    name: str
    """The full key."""
    cid: CID | None
    """The REF of this version's content. None for a delete marker."""
    size: int
    """The size of the plaintext."""
    created: float
    """Unix time in seconds."""
    version: str
    """The version ID that S3 clients use."""
    is_latest: bool
    is_encrypted: bool
    """Whether `cid` gives ciphertext."""
    encryption: str | None = None
    """`AES256`, `aws:kms` or `SSE-C`."""
    ref: str | None = None
    """For an encrypted version, the REF to use in place of `cid`."""
    is_private: bool = False
    """Whether it was stored from a file that other users could not read."""


class ListedObject(NamedTuple):
    """A version, with what is needed to decrypt it."""

    version: Annotated[ObjectVersion, INLINE]
    content: WireContent | None = None
    error: str = ""
    """Why its key is unavailable."""


MAX_WRITE_ID = 32


class BatchedObject(NamedTuple):
    """An item of PUTOBJECTS that says more than its key."""

    key: str
    is_private: bool = False
    write_id: Annotated[str, at_most(MAX_WRITE_ID)] = ""
    """See `Object.write_id`."""


CREATEBUCKET = Verb("CREATEBUCKET", NewBucket, Bucket, Right.STORE, MAX_MESSAGE)
DELETEBUCKET = Verb("DELETEBUCKET", BucketName, Bucket, Right.STORE, MAX_MESSAGE)
PARITY = Verb("PARITY", ParityRequest, BucketParity, Right.ADMINISTER, MAX_MESSAGE)
ENCRYPTS = Verb("ENCRYPTS", ByBucket, Encrypts, Right.STORE)
LISTOBJECTS = Streaming("LISTOBJECTS", ObjectsRequest, ListedObject, NOTHING, Right.READ, MAX_MESSAGE)
PUTOBJECTS = Verb("PUTOBJECTS", ByBucket, NOTHING, Right.STORE, MAX_MESSAGE)
"""Its content is a batch of small files (`protocol/object_batch.py`), each with its key or a `BatchedObject`."""
