"""The messages with which a gateway writes objects: UPLOAD for one of any size, and WRITE for many of one leaf."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from p2pfs.buckets.names import MAX_KEY_BYTES, is_bucket_name, is_utf8
from p2pfs.buckets.rows import ObjectContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import NOT_EMPTY, at_most, satisfies
from p2pfs.ledger.rows import MAX_ORIGIN_CHARS, Origin

MAX_PARTS = 10_000

BucketName = Annotated[str, satisfies(is_bucket_name, "a bucket's name")]
ObjectKey = Annotated[str, satisfies(lambda key: is_utf8(key) and len(key.encode()) <= MAX_KEY_BYTES, "a key")]
EventOrigin = Annotated[Origin, satisfies(lambda texts: max(map(len, texts)) <= MAX_ORIGIN_CHARS, "short")]


class Part(NamedTuple):
    """The content of one part of a multipart upload."""

    cid: CID
    size: int
    coding: str = ""


class UploadRequest(NamedTuple):
    """Opens an upload with the policy of a bucket. One file follows as records, unless there are `parts`."""

    bucket: BucketName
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
    """An item of WRITE, which comes with its content."""

    bucket: BucketName
    key: ObjectKey
    value: str
    """The `Object` without its content."""
    bucket_seq: int
    """The bucket's row by which the caller has decided on encryption and events."""
    replaces: int | None = None
    """The `seq` that the key's current row must have, or ABSENT. None replaces whatever is there."""
    origin: EventOrigin | None = None


class SmallPutResult(NamedTuple):
    """Without either field, the put has met a conflict or was refused, and nothing has changed."""

    value: str | None = None
    """The `Object` as it was written."""
    error: tuple[str, str] | None = None
    """The token and message of an error."""
