"""The verbs with which the node's own gateways read and write buckets."""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import MAX_KEY_BYTES, is_bucket_name, is_utf8
from p2pfs.buckets.rows import ObjectContent, WireRow
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import NOT_EMPTY, at_most, satisfies
from p2pfs.ledger.rows import MAX_ORIGIN_CHARS, Origin, RowKey, Txn
from p2pfs.protocol.arguments import NumberWord
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_MESSAGE, MAX_RUN, NOTHING, Streaming, Tick, Verb

MAX_PARTS = 10_000
MAX_UPLOAD = 4 * MAX_MESSAGE
"""Size limit of UPLOAD, in which each of 10,000 parts has a CID, a size and the CID of a stripe map."""
MAX_ROWS = 1001
"""Maximum number of rows in one response: a page, plus one to show whether more follow."""
MAX_OBJECTS = 32
"""Maximum number of objects in one READOBJECTS."""
MAX_LEAVES, MAX_LEAVES_BYTES = 16, 2 * MAX_BLOCK
"""The limits of one READLEAVES or SENDLEAVES. Each member is then asked once."""
_NEEDS = Right.ADMINISTER | Right.LOCAL

_BucketName = Annotated[str, satisfies(is_bucket_name, "a bucket's name")]
ObjectKey = Annotated[str, satisfies(lambda key: is_utf8(key) and len(key.encode()) <= MAX_KEY_BYTES, "a key")]
EventOrigin = Annotated[Origin, satisfies(lambda texts: max(map(len, texts)) <= MAX_ORIGIN_CHARS, "short")]


class Part(NamedTuple):
    """The content of one part of a multipart upload."""

    cid: CID
    size: int
    coding: str = ""


class UploadRequest(NamedTuple):
    """Opens an upload with the policy of a bucket. One file follows as records, unless there are `parts`."""

    bucket: _BucketName
    chunker: str | None = None
    md5: bool = False
    """Whether the node computes the MD5 of a file that is streamed. It can hash concurrent uploads together."""
    parts: Annotated[list[Part], NOT_EMPTY, at_most(MAX_PARTS)] | None = None
    """Stored files, which become one. Their rows must remain until the commit."""


class Written(NamedTuple):
    """The content of an upload is durable, and the node waits for COMMIT."""

    content: ObjectContent
    checksums: dict[str, str]
    """The digests that were asked for, in hexadecimal."""


class SmallPut(NamedTuple):
    """An item of WRITEOBJECTS, which comes with its content."""

    bucket: _BucketName
    key: ObjectKey
    value: str
    """The `Object` without its content. If it has no ETag, that becomes the MD5 of the content."""
    bucket_seq: int
    """The bucket's row by which the caller has decided on encryption and events."""
    replaces: int | None = None
    """The `seq` that the key's current row must have, or ABSENT. None replaces whatever is there."""
    origin: EventOrigin | None = None


class ObjectsFollow(NamedTuple):
    """The body is a batch whose header has this length, so that the node can read each content to its own place."""

    header_bytes: NumberWord


class SmallPutResult(NamedTuple):
    """Without either field, the put has met a conflict or was refused, and nothing has changed."""

    value: str | None = None
    """The `Object` as it was written."""
    error: tuple[str, str] | None = None
    """The token and message of an error."""


class RowQuery(NamedTuple):
    """Several queries, which get one consistent view of the ledger. Each has its answer in a field of `Rows`."""

    places: Sequence[Sequence[Any]] | None = None
    """The keys of rows."""
    after: Sequence[Any] | None = None
    """The key after which `rows` begins. They are of one kind and bucket, and end before the key `until`."""
    limit: int = MAX_ROWS
    until: str | None = None
    versions: Sequence[Any] | None = None
    """The arguments of `read_versions`."""
    last_version: Sequence[str] | None = None
    """A kind, bucket and key."""
    alias: Sequence[str] | None = None
    """The arguments of `LedgerReader.aliased`."""
    usage: Sequence[str] | None = None
    """A kind and a bucket."""
    policy: str | None = None
    """A bucket."""
    is_old_enough: bool = False
    """Allows a stale read, without contacting the leader first."""

    def to_wire(self) -> dict[str, object]:
        """Return the JSON form, in which a row's key is an array."""
        return {name: it for name, it in self._asdict().items() if it != self._field_defaults[name]}

    @classmethod
    def from_wire(cls, value: Any) -> RowQuery:
        """Parse the result of `to_wire`. The ledger's reader judges the values. Raises ProtocolError."""
        try:
            return cls(**value)
        except TypeError as error:
            raise errors.ProtocolError(f"ROWS: {str(error)[:80]}") from None


class Rows(NamedTuple):
    """The answers to a `RowQuery`. Its rows are not checked one by one, which would slow every listing."""

    places: Sequence[WireRow | None] = ()
    rows: Sequence[WireRow] = ()
    is_cut: bool = False
    """Whether some `rows` did not fit."""
    versions: Sequence[WireRow] = ()
    has_more: bool = False
    """Whether more `versions` may follow."""
    last_version: int = 0
    alias: int | None = None
    usage: Sequence[int] = (0, 0)
    """The number and the total bytes of the rows."""
    policy: Sequence[int] = ()
    """The `Redundancy` of new objects."""

    def to_wire(self) -> dict[str, object]:
        """Return the JSON form."""
        return self._asdict()

    @classmethod
    def from_wire(cls, value: Any) -> Rows:
        """Parse the result of `to_wire`."""
        return cls(**value)


class Committed(NamedTuple):
    """A transaction's sequence number, or else the key of the row whose precondition failed."""

    outcome: int | RowKey

    def to_wire(self) -> dict[str, object]:
        """Return the JSON form."""
        return self._asdict()

    @classmethod
    def from_wire(cls, value: Any) -> Committed:
        """Parse the result of `to_wire`."""
        return cls(outcome if isinstance(outcome := value["outcome"], int) else RowKey(*outcome))


class Clock(NamedTuple):
    """The cluster's time: see `ClusterClock`."""

    stamp_ms: int
    confirmed_ms: int | None


class NodeSettings(NamedTuple):
    """What a gateway has to know of the node's configuration."""

    leaf_bytes: int
    """The size up to which content is one leaf with its chunker, and so may be sent with WRITEOBJECTS."""
    webhooks: list[str]


Lookup = tuple[str, str, bool]
"""A bucket, a key, and whether the content is wanted too."""
LeafRequest = tuple[str, int, int, int, str]
"""The CID and size of a raw leaf, an offset and a length within it, and in Latin-1 any head to send before it."""

ROWS = Verb("ROWS", RowQuery, Rows, _NEEDS, MAX_MESSAGE)
CHANGE = Verb("CHANGE", Txn, Committed, _NEEDS, MAX_MESSAGE)
CLOCK = Verb("ABOUT clock", NOTHING, Clock, _NEEDS)
NODE_SETTINGS = Verb("ABOUT settings", NOTHING, NodeSettings, _NEEDS)
UPLOAD = Streaming("UPLOAD", UploadRequest, Written, Committed, _NEEDS, MAX_UPLOAD, streams_in=True)
"""Progress precedes `Written`. After that, each COMMIT gets the response, or a part that names its conflict."""
WRITEOBJECTS = Verb("WRITEOBJECTS", ObjectsFollow, list[SmallPutResult], _NEEDS, MAX_MESSAGE + MAX_RUN)
"""Its content is a batch of `SmallPut` (`protocol/object_batch.py`)."""
READOBJECTS = Verb("READOBJECTS", list[Lookup], bytes, _NEEDS, MAX_MESSAGE)
"""The response is a batch with the newest row of each key, and its content if that is small and at hand."""
READLEAVES = Verb("READLEAVES", list[LeafRequest], bytes, _NEEDS, MAX_MESSAGE)
"""The response has a byte for each leaf, 0 if it is left out, and then the head and the range of each other one."""
SENDLEAVES = Streaming("SENDLEAVES", list[LeafRequest], Tick, list[int], _NEEDS, MAX_MESSAGE, takes_descriptor=True)
"""A client's socket is passed for each leaf. The response has the bytes that each took without waiting."""
