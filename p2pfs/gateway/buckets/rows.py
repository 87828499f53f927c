"""Defines how buckets and objects are stored as ledger rows.

An object's current version is a row of kind `object`, so a listing reads one row per key. Noncurrent versions and
delete markers are `version` rows, sorted newest first.
"""

from __future__ import annotations

import functools
import itertools
import json
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from werkzeug.http import http_date

from p2pfs.core.buckets import seals
from p2pfs.core.meta.ledger import MAX_VALUE_BYTES, Row, RowKey
from p2pfs.core.protocol import wire
from p2pfs.gateway.buckets.error_codes import S3Error

BUCKET, OBJECT, VERSION, UPLOAD, PART = "bucket", "object", "version", "upload", "part"
MAX_PLAIN_PARTS = 700
"""Up to this many part sizes are stored individually."""
MAX_PART_SUMS = 2000
"""The checksums of an object's parts are stored only if they total at most this many characters."""
NULL_VERSION = "null"
"""The version ID of an object that was written while versioning was off or suspended."""
_UPLOAD_ID = re.compile("[0-9a-f]{14}")


def upload_id(number: int) -> str:
    """Format an upload's number as the UploadId that clients see."""
    return f"{number:014x}"


def upload_number(text: str) -> int:
    """The inverse of `upload_id`. Any other text becomes 0, which sorts before all uploads."""
    return int(text, 16) if _UPLOAD_ID.fullmatch(text) else 0


def bucket_row_key(name: str) -> RowKey:
    """Return the key of a bucket's own row."""
    return RowKey(BUCKET, "", name)


@dataclass(frozen=True)
class BucketInfo:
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
    """The canned ACL (`gateway/s3/auth/acls.py`), or empty if the bucket is private."""
    policy: str = ""
    """The bucket policy as it was submitted (`gateway/s3/auth/policies.py`)."""
    block: dict[str, bool] = field(default_factory=dict)
    """The public access block settings."""
    ownership: str = ""
    """The ObjectOwnership setting."""
    cors: list[dict[str, Any]] = field(default_factory=list)
    """The CORS rules (`gateway/s3/handlers/cors.py`)."""
    lock: dict[str, Any] = field(default_factory=dict)
    """The Object Lock configuration (`core/buckets/object_lock.py`), or empty if Object Lock is off."""
    # Version 0.1 cannot read a row with one of the next fields: call `Backend.require_upgraded` before setting one.
    encryption: dict[str, Any] = field(default_factory=dict)
    """The default server-side encryption of new objects."""
    website: dict[str, Any] = field(default_factory=dict)
    """The static website configuration."""
    notifications: list[dict[str, Any]] = field(default_factory=list)
    """The event notification rules."""

    def value(self) -> str:
        """Serialize the settings as the row's JSON value."""
        return _dump(self, "name", "seq")

    def row(self) -> Row:
        """Return the bucket as a ledger row."""
        return Row(bucket_row_key(self.name), self.seq, self.value())


@dataclass  # not frozen, as that would double the construction time and a listing creates 1000 of these
class Object:
    """One version of an object, or a delete marker. Treat it as immutable, and use `replace` for a modified copy."""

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
    """How the content is erasure-coded (`core.redundancy.Coding`), or empty if it only has replicas."""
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
    """The retention and legal hold of this version (`core/buckets/object_lock.py`)."""
    seal: dict[str, Any] = field(default_factory=dict)
    """How the content is encrypted (`core/buckets/seals.py`), or empty for plaintext."""
    storage: str = ""
    """The storage class that the client named, or empty for STANDARD. It is a label and does not affect placement."""

    def replace(self, **changes: Any) -> Object:
        """Return a copy with some fields replaced, like `dataclasses.replace` but five times as fast."""
        obj = Object.__new__(Object)
        obj.__dict__ = vars(self) | changes
        assert len(vars(obj)) == len(vars(self)), "no such field"
        return obj

    def value(self) -> str:
        """Serialize the version as the row's JSON value."""
        return _dump(self, "key", "seq")

    @property
    def version_id(self) -> str:
        """The version ID that clients see."""
        return NULL_VERSION if self.is_null else f"{self.id:016x}"

    @property
    def storage_class(self) -> str:
        """The storage class that responses report."""
        return self.storage or "STANDARD"

    @property
    def part_sizes(self) -> list[int]:
        """The size of each part, or an empty list if the object was not uploaded in parts."""
        return seals.unpack_sizes(self.parts)

    def part_checksums(self, number: int) -> dict[str, str]:
        """Return one part's checksums in the format of `sums`, or an empty dict if they are not stored."""
        if not self.parts:
            return self.sums
        return {name: value if name == "type" else self.part_sums[number - 1] for name, value in self.sums.items()
                if self.part_sums}

    @property
    def length(self) -> int:
        """The content length that clients see, which for encrypted content is the plaintext size."""
        length: int = self.seal.get("size", 0) if self.seal else self.size
        return length

    @property
    def modified(self) -> datetime:
        """The write time, truncated to seconds."""
        return datetime.fromtimestamp(self.at // 1000, UTC)

    @property
    def validators(self) -> dict[str, str]:
        """The ETag and Last-Modified response headers."""
        return {"ETag": f'"{self.etag}"', "Last-Modified": _http_date(self.at // 1000)}

    @property
    def marker_headers(self) -> dict[str, str]:
        """The response headers for a delete marker."""
        return {"x-amz-delete-marker": "true", "x-amz-version-id": self.version_id}

    def row_key(self, bucket: str) -> RowKey:
        """Return the key of this version's row while it is current."""
        return RowKey(OBJECT, bucket, self.key)

    def version_row_key(self, bucket: str) -> RowKey:
        """Return the key of this version's row once it is noncurrent."""
        return RowKey(VERSION, bucket, self.key, -self.id)


_http_date = functools.lru_cache(1024)(http_date)


def pack_sizes(sizes: list[int]) -> list[Any]:
    """Encode part sizes to fit in a row. A long list is run-length encoded as [size, count] pairs.

    If even that does not fit, the result is empty and parts cannot be requested by number.
    """
    if len(sizes) <= MAX_PLAIN_PARTS:
        return list(sizes)
    runs = [[size, len(list(run))] for size, run in itertools.groupby(sizes)]
    return runs if len(runs) <= MAX_PLAIN_PARTS else []


def _dump(row: Any, *omit: str) -> str:
    fields = {name: value for name, value in vars(row).items() if value and name not in omit}
    text = wire.dump_json(fields).decode()
    if len(text) > MAX_VALUE_BYTES:
        raise S3Error("MetadataTooLarge", f"{len(text)} bytes of metadata; the limit is {MAX_VALUE_BYTES}")
    return text


def to_bucket(row: list[Any]) -> BucketInfo:
    """Decode a bucket from a row in wire format."""
    return BucketInfo(name=row[2], seq=row[4], **json.loads(row[5]))


def to_object(row: list[Any]) -> Object:
    """Decode an object version from a row in wire format."""
    return _object(row, json.loads(row[5]))


def to_objects(rows: list[list[Any]]) -> list[Object]:
    """Like `to_object` for a page of rows, with a single JSON parse for all of them."""
    return list(map(_object, rows, json.loads(f"[{','.join([row[5] for row in rows])}]")))


def _object(row: list[Any], fields: dict[str, Any]) -> Object:
    obj = Object.__new__(Object)  # __init__ takes three times as long
    obj.__dict__ = _DEFAULTS | fields
    obj.key, obj.seq = row[2], row[4]
    return obj


_DEFAULTS = vars(Object("", 0, 0, 0, is_null=False))
"""The default values of the fields that a row omits."""
