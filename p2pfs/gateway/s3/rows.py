"""Buckets and objects as rows of the ledger: what is kept of each, and where.

An object's newest version is a row of the kind `object`, so that a listing reads one row a key. Older ones, and marks
of deletion, are `version`, newest first.
"""

from __future__ import annotations

import functools
import itertools
import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from werkzeug.http import http_date

from p2pfs.core.meta.ledger import MAX_VALUE_BYTES, Row, RowKey
from p2pfs.core.protocol import wire
from p2pfs.gateway.s3.error_codes import S3Error

BUCKET, OBJECT, VERSION, UPLOAD, PART = "bucket", "object", "version", "upload", "part"
PLAIN_PARTS = 700
"""So many sizes are kept one by one."""
MAX_PART_SUMS = 2000
"""Characters of the checksums of parts that are kept."""
NULL = "null"
"""The version id of what was written while its bucket kept no versions."""


def bucket_place(name: str) -> RowKey:
    """Where a bucket's own row is."""
    return RowKey(BUCKET, "", name)


@dataclass(frozen=True)
class Bucket:
    """A bucket's settings."""

    name: str
    seq: int
    at: int
    """Made then; milliseconds since 1970."""
    versioning: str = ""
    """`Enabled`, `Suspended`, or empty: never asked for."""
    tags: dict[str, str] = field(default_factory=dict)
    lifecycle: list[dict[str, Any]] = field(default_factory=list)
    quota: int = 0
    """Bytes that fit in; 0: no limit."""
    acl: str = ""
    """To whom it is open (`gateway/s3/acls.py`); empty: to nobody without a key that may."""
    policy: str = ""
    """As it was written (`gateway/s3/policies.py`)."""
    block: dict[str, bool] = field(default_factory=dict)
    """What the public access block says."""
    ownership: str = ""
    """What the ownership controls say."""
    cors: list[dict[str, Any]] = field(default_factory=list)
    """Rules for browsers (`gateway/s3/handlers/cors.py`)."""
    lock: dict[str, Any] = field(default_factory=dict)
    """Empty: versions cannot be locked (`core/meta/object_lock.py`)."""

    def value(self) -> str:
        """The row's value."""
        return _dump(self, "name", "seq")

    def row(self) -> Row:
        """As the ledger has it."""
        return Row(bucket_place(self.name), self.seq, self.value())


@dataclass  # not frozen: that would double the time to make one, and a listing makes a thousand
class Object:
    """One version of an object, or the mark that it was deleted. Never changed: see `but`."""

    key: str
    seq: int
    at: int
    """Written then; milliseconds since 1970."""
    id: int
    """Larger for later versions of a key."""
    cid: str = ""
    """Empty: a mark of deletion."""
    size: int = 0
    """Bytes that are kept: what clients sent has `length`."""
    blocks: int = 0
    replicas: int = 1
    etag: str = ""
    is_null: bool = True
    """Its version id is `null`."""
    headers: dict[str, str] = field(default_factory=dict)
    """Content-Type and the like, by their name as it is answered."""
    meta: dict[str, str] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)
    sums: dict[str, str] = field(default_factory=dict)
    """Checksums by the algorithm's name, and `type` of a multipart one."""
    parts: list[Any] = field(default_factory=list)
    """Sizes of the parts that it was uploaded in, `packed`."""
    part_sums: list[str] = field(default_factory=list)
    """Their checksums, where they fit."""
    upload: int = 0
    """The upload that it was completed from."""
    acl: str = ""
    """To whom it is open, as of a bucket."""
    lock: dict[str, Any] = field(default_factory=dict)
    """What keeps this version from being removed (`core/meta/object_lock.py`)."""
    seal: dict[str, Any] = field(default_factory=dict)
    """Of content that is encrypted with the client's key: by what it is known again, and how long it was (`size`)."""
    storage: str = ""
    """The storage class that the client named; empty: STANDARD. It is a label, and does not affect placement."""

    def but(self, **other: Any) -> Object:
        """The same with other values, as `dataclasses.replace` has it, in a fifth of the time."""
        made = Object.__new__(Object)
        made.__dict__ = vars(self) | other
        assert len(vars(made)) == len(vars(self)), "no such field"
        return made

    def value(self) -> str:
        """The row's value."""
        return _dump(self, "key", "seq")

    @property
    def version_id(self) -> str:
        """As clients know it."""
        return NULL if self.is_null else f"{self.id:016x}"

    @property
    def storage_class(self) -> str:
        """As responses name it."""
        return self.storage or "STANDARD"

    @property
    def part_sizes(self) -> list[int]:
        """One for each part; none: it was not uploaded in parts."""
        return [size for it in self.parts for size in ([it] if isinstance(it, int) else [it[0]] * it[1])]

    def sums_of_part(self, number: int) -> dict[str, str]:
        """As `sums`; none where they are not kept."""
        if not self.parts:
            return self.sums
        return {name: value if name == "type" else self.part_sums[number - 1] for name, value in self.sums.items()
                if self.part_sums}

    @property
    def length(self) -> int:
        """Bytes of the content as clients know it."""
        length: int = self.seal.get("size", 0) if self.seal else self.size
        return length

    @property
    def modified(self) -> datetime:
        """When it was written."""
        return datetime.fromtimestamp(self.at // 1000, UTC)

    @property
    def validators(self) -> dict[str, str]:
        """The headers that tell this content from another."""
        return {"ETag": f'"{self.etag}"', "Last-Modified": _http_date(self.at // 1000)}

    @property
    def mark_headers(self) -> dict[str, str]:
        """What an answer tells of a mark of deletion."""
        return {"x-amz-delete-marker": "true", "x-amz-version-id": self.version_id}

    def place(self, bucket: str) -> RowKey:
        """Where it is as the newest of its key."""
        return RowKey(OBJECT, bucket, self.key)

    def old_place(self, bucket: str) -> RowKey:
        """Where it is once there is a newer one."""
        return RowKey(VERSION, bucket, self.key, -self.id)


_http_date = functools.lru_cache(1024)(http_date)


def packed(sizes: list[int]) -> list[Any]:
    """Of many parts most are as long as their neighbours: such become a pair of size and number, to fit into a row.

    None: they would not fit; then no part can be asked for by its number.
    """
    if len(sizes) <= PLAIN_PARTS:
        return list(sizes)
    runs = [[size, len(list(some))] for size, some in itertools.groupby(sizes)]
    return runs if len(runs) <= PLAIN_PARTS else []


def _dump(row: Any, *without: str) -> str:
    kept = {name: value for name, value in vars(row).items() if value and name not in without}
    text = wire.dump_json(kept).decode()
    if len(text) > MAX_VALUE_BYTES:
        raise S3Error("MetadataTooLarge", f"{len(text)} bytes would be kept beside content; {MAX_VALUE_BYTES} fit")
    return text


def to_bucket(row: list[Any]) -> Bucket:
    """From a row as the node sends it."""
    return Bucket(name=row[2], seq=row[4], **json.loads(row[5]))


def to_object(row: list[Any]) -> Object:
    """From a row as the node sends it."""
    return _object(row, json.loads(row[5]))


def to_objects(rows: list[list[Any]]) -> list[Object]:
    """As `to_object`, of a whole page, whose values are read at once."""
    return list(map(_object, rows, json.loads(f"[{','.join([row[5] for row in rows])}]")))


def _object(row: list[Any], told: dict[str, Any]) -> Object:
    made = Object.__new__(Object)  # __init__ takes three times as long
    made.__dict__ = _UNTOLD | told
    made.key, made.seq = row[2], row[4]
    return made


_UNTOLD = vars(Object("", 0, 0, 0, is_null=False))
"""What a row that does not tell it means."""
