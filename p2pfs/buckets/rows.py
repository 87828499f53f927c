"""The typed model of buckets and objects, and their JSON in ledger rows.

An object's current version is a row of kind `object`, so a listing reads one row per key. Noncurrent versions and
delete markers are `version` rows, sorted newest first. Uploads and their parts have the fields of an object too.

A field that this version does not know is ignored, and written back with its row. A new field that older versions must
not ignore, such as a restriction or another format of content, needs a row in `cluster/features.py`.
"""

import dataclasses
import itertools
import json
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, ClassVar, NamedTuple, Self

from p2pfs.formats.redundancy import Coding
from p2pfs.ledger.rows import Row, RowKey, value_of

BUCKET, OBJECT, VERSION, UPLOAD, PART = "bucket", "object", "version", "upload", "part"
VERSION_KINDS = (OBJECT, VERSION)
PARITY = "parity"
"""The kind of the row with a bucket's parity setting, `K+M` or `off`. A bucket without one has DEFAULT_PARITY."""
DEFAULT_PARITY = "default"
BUCKET_TTL_S = 1.5
"""How long a gateway may go on with a bucket's earlier settings, counted from the start of its read."""
MAX_SHORT_PARTS = 100
"""The sizes of more parts are run-length encoded, if that is shorter."""
MAX_PLAIN_PARTS = 700
"""Up to this many part sizes, or runs of equal ones, are stored."""
MAX_PART_SUMS = 2000
"""The checksums of an object's parts are stored only if they total at most this many characters."""
NULL_VERSION = "null"
"""The version ID of an object that was written while versioning was off or suspended."""
PRIVATE_META = "p2pfs-private"
"""The user metadata of an object that was stored from a private file. As such, it follows every kind of copy."""
_UPLOAD_ID = re.compile("[0-9a-f]{14}")
_UPLOAD_NUMBERS, _UPLOAD_STEP = 16**14, 2**36
_VERSION_ID = re.compile("[0-7][0-9a-f]{15}")
_FOREIGN_ID = re.compile("[!-~]{1,1024}")

WireRow = Sequence[Any]
"""A row as `Row.to_wire` returns it. The gateway decodes these directly, since a listing has 1000 of them."""
dump_value = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


def upload_id(number: int) -> str:
    """Format an upload's number as the UploadId that clients see."""
    return f"{number:014x}"


def upload_number(text: str) -> int:
    """The inverse of `upload_id`. Any other text becomes 0, which sorts before all uploads."""
    return int(text, 16) if _UPLOAD_ID.fullmatch(text) else 0


def next_upload_number(last: int, random_below: Callable[[int], int]) -> int:
    """Return the number of a new upload, given the highest among its key's uploads in progress, or 0.

    It is higher, so that rows are in the order of initiation. It stays random, because parts are stored under it alone,
    and because whoever knows it may add parts.
    """
    if 0 < last < _UPLOAD_NUMBERS - _UPLOAD_STEP:
        return last + 1 + random_below(_UPLOAD_STEP)
    return 1 + random_below(_UPLOAD_NUMBERS // 2)


def version_number(version_id: str) -> int | None:
    """Return the `id` in a version ID, or None for `null` and for any invalid text."""
    return int(version_id, 16) if _VERSION_ID.fullmatch(version_id) else None


def is_foreign_id(version_id: str) -> bool:
    """Return whether a text can be an `Object.foreign_id`, which never looks like one of our own version IDs."""
    return version_id != NULL_VERSION and version_number(version_id) is None and bool(_FOREIGN_ID.fullmatch(version_id))


def bucket_row_key(name: str) -> RowKey:
    """Return the key of a bucket's own row."""
    return RowKey(BUCKET, "", name)


def parity_row_key(bucket: str) -> RowKey:
    """Return the key of the row with a bucket's parity setting."""
    return RowKey(PARITY, bucket)


@dataclass  # not frozen, as that would double the construction time and a listing creates 1000 of these
class _Record:
    """A decoded row. Treat it as immutable, and use `replace` for a modified copy."""

    unknown: dict[str, Any] = field(default_factory=dict, kw_only=True)
    """The fields of later versions."""
    _attributes: ClassVar[frozenset[str]]
    _json_names: ClassVar[tuple[str, ...]]
    _json_values: ClassVar[Callable[[Any], tuple[Any, ...]]]
    _is_known: ClassVar[Callable[[Any], bool]]

    def replace(self, **changes: Any) -> Self:
        """Return a copy with some fields replaced, like `dataclasses.replace` but five times as fast."""
        assert self._attributes.issuperset(changes), "no such field"
        record = object.__new__(type(self))
        record.__dict__ = self.__dict__ | changes
        return record

    def json_fields(self) -> dict[str, Any]:
        """Return what the row stores: the known fields that are not empty, and then all unknown ones."""
        values = type(self)._json_values(self)
        fields = dict(itertools.compress(zip(self._json_names, values), values))  # noqa: B905 - strict is slower
        return fields | self.unknown if self.unknown else fields

    def value(self) -> str:
        """Serialize as the row's JSON value, which may exceed MAX_VALUE_BYTES."""
        return dump_value(self.json_fields())


@dataclass
class BucketInfo(_Record):
    """A bucket's settings."""

    name: str
    seq: int
    at: int
    """The creation time in Unix milliseconds."""
    versioning: str = ""
    """`Enabled`, `Suspended`, or empty if versioning was never configured."""
    tags: dict[str, str] = field(default_factory=dict)
    lifecycle: list[dict[str, Any]] = field(default_factory=list)
    quota: int = 0
    """The size limit in bytes, or 0 for no limit."""
    acl: str = ""
    """The canned ACL (`s3_formats/access/acls.py`), or empty if the bucket is private."""
    policy: str = ""
    """The bucket policy as it was submitted (`s3_formats/access/policies.py`)."""
    block: dict[str, bool] = field(default_factory=dict)
    """The public access block settings."""
    ownership: str = ""
    """The ObjectOwnership setting."""
    cors: list[dict[str, Any]] = field(default_factory=list)
    """The CORS rules (`s3_formats/cors_rules.py`)."""
    lock: dict[str, Any] = field(default_factory=dict)
    """The Object Lock configuration (`buckets/object_lock.py`), or empty if Object Lock is off."""
    encryption: dict[str, Any] = field(default_factory=dict)
    """The default server-side encryption of new objects (`buckets/encryption.py`)."""
    website: dict[str, Any] = field(default_factory=dict)
    """The static website configuration."""
    notifications: list[dict[str, Any]] = field(default_factory=list)
    """The event notification rules. Their filters are decoded, so that every version matches them alike."""
    notification_spellings: dict[str, str] = field(default_factory=dict)
    """The encoded filters as they were written. Only GET reads them."""

    @property
    def row_key(self) -> RowKey:
        """The key of the bucket's row."""
        return bucket_row_key(self.name)

    @property
    def requires_encryption(self) -> bool:
        """Whether the bucket takes no new plaintext."""
        return "sse" in self.encryption

    @property
    def settings(self) -> list[str]:
        """The names of the settings that the bucket has. An unknown one counts whatever its value."""
        return [name for name in self.json_fields() if name != "at"]

    def with_object_lock(self) -> BucketInfo:
        """Return the bucket as if it were created with Object Lock, which implies versioning."""
        return self.replace(versioning="Enabled", lock={"is_on": True})

    def admin_settings(self, may_create: bool = True, may_delete_versions: bool = True) -> list[str]:
        """Return the names of the settings because of which only an admin may delete the bucket.

        For a caller who may create buckets, those that it could have chosen at creation do not count. Nor does
        versioning for one who may delete versions, since it protects nothing from that caller.
        """
        exempt = {"versioning"} if may_delete_versions else set()
        if may_create:
            exempt |= {"ownership", "versioning", "lock"} if self.lock == {"is_on": True} else {"ownership"}
        return [name for name in self.settings if name not in exempt]


class ObjectContent(NamedTuple):
    """The fields of an `Object` that an upload determines."""

    cid: str
    size: int
    blocks: int
    replicas: int
    coding: str = ""


@dataclass
class Object(_Record):
    """One version of an object, or a delete marker, a multipart upload or one of its parts."""

    key: str
    seq: int
    at: int
    """The write time in Unix milliseconds."""
    id: int
    """Increases with each version of a key."""
    cid: str = ""
    """Empty for a delete marker."""
    size: int = 0
    """The stored size in bytes. `length` is the size that clients see."""
    blocks: int = 0
    replicas: int = 1
    coding: str = ""
    """How the content is erasure-coded (`formats.redundancy.Coding`), or empty if it only has replicas."""
    etag: str = ""
    is_null: bool = True
    """Whether the version ID is `null`."""
    headers: dict[str, str] = field(default_factory=dict)
    """Content-Type and similar headers, named as in responses."""
    meta: dict[str, str] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)
    sums: dict[str, str] = field(default_factory=dict)
    """Checksums by algorithm name, plus `type` for a multipart checksum."""
    parts: list[Any] = field(default_factory=list)
    """The part sizes of a multipart object, encoded by `pack_sizes`."""
    part_sums: list[str] = field(default_factory=list)
    """The checksums of the parts, if they fit in the row."""
    upload: int = 0
    """The number of the multipart upload that produced this object."""
    initiator: str = ""
    """For a multipart upload in progress, the access key that started it, if that has the role `backup`."""
    acl: str = ""
    """The canned ACL, as for a bucket."""
    lock: dict[str, Any] = field(default_factory=dict)
    """The retention and legal hold of this version (`buckets/object_lock.py`)."""
    encryption: dict[str, Any] = field(default_factory=dict)
    """The encryption metadata (`buckets/encryption.py`), or empty for plaintext. It is stored as `seal`."""
    storage: str = ""
    """The storage class that the client named, or empty for STANDARD. It is a label and does not affect placement."""
    conditions: dict[str, str] = field(default_factory=dict)
    """For a multipart upload in progress, the headers `if-match` and `if-none-match` with which it was started."""
    arrived: int = 0
    """The epoch in which a mirror copied it (`mirror/point_in_time.py`)."""
    since: int = 0
    """The epoch in which the mirror copied its content, if that is earlier."""
    foreign_id: str = ""
    """The version ID that it had at another S3 server. Clients see this one, but `id` gives the order."""
    write_id: str = ""
    """Chosen by a client that may send its write to a second node, which then finds it done."""

    def with_content(self, content: ObjectContent) -> Object:
        """Return a copy that names this content."""
        return self.replace(**content._asdict())

    @property
    def parsed_coding(self) -> Coding | None:
        """The `coding`, or None for replicas. Raises ProtocolError."""
        return Coding.parse(self.coding) if self.coding else None

    def as_copy(self, lock: dict[str, Any], acl: str) -> Object:
        """Return a new version with this content and metadata, which has its own lock and ACL, and no version ID yet.

        It has no unknown fields either: like lock and ACL, they may grant or record something for this version alone.
        """
        return self.replace(
            lock=lock, acl=acl, is_null=True, upload=0, arrived=0, since=0, foreign_id="", write_id="", unknown={}
        )

    @property
    def version_id(self) -> str:
        """The version ID that clients see."""
        return NULL_VERSION if self.is_null else self.foreign_id or f"{self.id:016x}"

    @property
    def is_private(self) -> bool:
        """Whether a download is for its owner alone."""
        return PRIVATE_META in self.meta

    @property
    def storage_class(self) -> str:
        """The storage class that responses report."""
        return self.storage or "STANDARD"

    @property
    def part_sizes(self) -> list[int]:
        """The size of each part, or an empty list if the object was not uploaded in parts."""
        return [size for it in self.parts for size in ([it] if isinstance(it, int) else [it[0]] * it[1])]

    def part_checksums(self, number: int) -> dict[str, str]:
        """Return one part's checksums in the format of `sums`, or an empty dict if they are not stored."""
        if not self.parts:
            return self.sums
        return {name: value if name == "type" else self.part_sums[number - 1] for name, value in self.sums.items()
                if self.part_sums}

    @property
    def length(self) -> int:
        """The content length that clients see, which for encrypted content is the plaintext size."""
        length: int = self.encryption.get("size", 0) if self.encryption else self.size
        return length

    def row_key(self, bucket: str) -> RowKey:
        """Return the key of this version's row while it is current."""
        return RowKey(OBJECT, bucket, self.key)

    def version_row_key(self, bucket: str) -> RowKey:
        """Return the key of this version's row once it is noncurrent."""
        return RowKey(VERSION, bucket, self.key, -self.id)


def size_runs(sizes: list[int]) -> list[list[int]]:
    """Return [size, count] pairs."""
    return [[size, len(list(run))] for size, run in itertools.groupby(sizes)]


def pack_sizes(sizes: list[int]) -> list[Any]:
    """Encode part sizes to fit in a row. A long list is run-length encoded as [size, count] pairs.

    If even that does not fit, the result is empty and parts cannot be requested by number.
    """
    runs = size_runs(sizes)
    if len(sizes) <= min(MAX_PLAIN_PARTS, max(MAX_SHORT_PARTS, 2 * len(runs))):
        return list(sizes)
    return runs if len(runs) <= MAX_PLAIN_PARTS else []


# --- decoding ----------------------------------------------------------------------------------------

def _define_json(blank: _Record, **json_names: str) -> None:
    """Derive a class's JSON from its fields, except the first three: `unknown`, the name or key, and `seq`.

    The values of `blank` become class attributes, so that a record needs only the fields that its row has.
    """
    cls, names = type(blank), [it.name for it in dataclasses.fields(blank)]
    cls._attributes, cls._json_values = frozenset(names), attrgetter(*names[3:])
    cls._json_names = tuple(json_names.get(name, name) for name in names[3:])
    cls._is_known = frozenset(cls._json_names).issuperset
    for name in names:
        setattr(cls, name, getattr(blank, name))


_define_json(BucketInfo("", 0, 0))
_define_json(Object("", 0, 0, 0, is_null=False), encryption="seal")


def _split_unknown(cls: type[_Record], fields: dict[str, Any]) -> None:
    fields["unknown"] = {name: fields.pop(name) for name in list(fields) if name not in cls._json_names}


def _bucket(name: str, seq: int, fields: dict[str, Any]) -> BucketInfo:
    if not BucketInfo._is_known(fields):
        _split_unknown(BucketInfo, fields)
    bucket = object.__new__(BucketInfo)
    bucket.__dict__, fields["name"], fields["seq"] = fields, name, seq
    return bucket


def _object(key: str, seq: int, fields: dict[str, Any]) -> Object:
    if not Object._is_known(fields):
        _split_unknown(Object, fields)
    obj = object.__new__(Object)  # __init__ takes three times as long
    obj.__dict__, fields["key"], fields["seq"] = fields, key, seq
    if "seal" in fields:
        fields["encryption"] = fields.pop("seal")
    return obj


def bucket_of(row: Row) -> BucketInfo:
    """Decode a bucket's row."""
    return _bucket(row.row_key.key, row.seq, value_of(row))


def object_of(row: Row) -> Object:
    """Decode a row of kind `object`, `version`, `upload` or `part`."""
    return _object(row.row_key.key, row.seq, value_of(row))


def parse_object(key: str, value: str) -> Object:
    """Decode a row's value when its `seq` is not known."""
    return _object(key, 0, json.loads(value))


def to_bucket(row: WireRow) -> BucketInfo:
    """Like `bucket_of` for a row in wire format."""
    return _bucket(row[2], row[4], json.loads(row[5]))


def to_object(row: WireRow) -> Object:
    """Like `object_of` for a row in wire format."""
    return _object(row[2], row[4], json.loads(row[5]))


def to_objects(rows: Iterable[WireRow]) -> list[Object]:
    """Like `to_object` for a page of rows, with a single JSON parse for all of them."""
    values = json.loads(f"[{','.join([row[5] for row in rows])}]")
    return [_object(row[2], row[4], fields) for row, fields in zip(rows, values, strict=True)]
