"""Handlers for PutObject, GetObject and HeadObject, and helpers that the other handlers share."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qsl

from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.ledger import RowKey
from p2pfs.core.protocol.wire import MAX_SMALL
from p2pfs.gateway.common.node_client import ChunkSource
from p2pfs.gateway.common.upload_body import Upload
from p2pfs.gateway.http.streaming import RangeBody, Read
from p2pfs.gateway.s3 import acls, authorization, object_lock_xml, rows, sse_c
from p2pfs.gateway.s3.checksums import ALGORITHMS, encode
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.header_text import META, check_value, encode_metadata, is_name
from p2pfs.gateway.s3.payload import Payload, stored_encoding
from p2pfs.gateway.s3.preconditions import check_read, write_check
from p2pfs.gateway.s3.ranges import select_range
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.sse_c import CustomerKey, check_key, read_key
from p2pfs.gateway.s3.xml_documents import check_tags, document

MAX_META_BYTES = 2048
MAX_OBJECT_TAGS = 10
MAX_BYTES = 5 * 1024**4
ENCRYPTION = "x-amz-server-side-encryption"
ENCRYPTIONS = ("AES256", "aws:kms", "aws:kms:dsse")
"""The encryption modes with server-managed keys. None of them is supported."""
STORAGE_CLASS = "x-amz-storage-class"
STORAGE_CLASSES = frozenset((
    "STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER", "GLACIER_IR",
    "DEEP_ARCHIVE", "OUTPOSTS", "SNOW", "EXPRESS_ONEZONE", "FSX_OPENZFS", "FSX_ONTAP", "AWS_BACKUP_WARM",
    "AWS_BACKUP_LOW_COST_WARM",
))
STORED_HEADERS = {
    name.lower(): name for name in (
        "Content-Type", "Content-Encoding", "Content-Language", "Content-Disposition", "Cache-Control", "Expires",
    )
}
_BLANK = Object("", 0, 0, 0)


# --- writing -----------------------------------------------------------------------------------------

def put(request: S3Request) -> S3Response:
    """Handle PutObject."""
    backend, check = request.backend, write_check(request.headers, request.key)
    template, key = parse_metadata(request, request.headers), read_key(request.headers)
    payload = request.payload("MD5")
    check_length(request.headers, payload)
    if check is None:
        backend.cached_bucket(request.bucket)  # fail on a missing bucket before reading a long body
    else:
        check(backend.read_rows(request.bucket, RowKey(rows.OBJECT, request.bucket, request.key))[1][0])
    content = None
    if key is None and 0 < (payload.size or 0) <= MAX_SMALL:
        content = Upload(request.body, content=payload).read_all()
        obj = _with_checksums(template.replace(size=len(content)), payload)
    else:
        obj = store_body(request, payload, template, key)
    written = backend.put(request.bucket, obj.replace(key=request.key, at=request.node.stamp_ms()), check, content)
    return S3Response(status=200, headers={
        "ETag": f'"{written.etag}"', **checksum_headers(written.sums), **version_header(written), **sse_c_headers(key),
    })


def store_body(request: S3Request, payload: Payload, template: Object, key: CustomerKey | None) -> Object:
    """Store the body durably, without a pin or a row yet. Return `template` with the content's fields filled in."""
    upload = Upload(request.body, content=payload)
    if key is not None:
        return sse_c.store(request.node, request.bucket, upload.chunks, template, key)
    return _with_checksums(store_plain(request, upload.chunks, template), payload)


def store_plain(request: S3Request, chunks: ChunkSource, template: Object) -> Object:
    """Like `store_body`, for unencrypted content from any source. The ETag and checksums are not set."""
    return template.replace(**request.node.store_object(chunks, request.bucket)._asdict(), seal={})


def _with_checksums(obj: Object, payload: Payload) -> Object:
    """Return the object with its ETag and the checksum that the client chose."""
    algorithm, digests = payload.algorithm, payload.digests
    sums = {} if algorithm is None else {algorithm.name: encode(digests[algorithm.name])}
    return obj.replace(etag=digests["MD5"].hex(), sums=sums)


def sse_c_headers(key: CustomerKey | None) -> dict[str, str]:
    """Return the SSE-C response headers, if the request has a key."""
    return {} if key is None else key.headers()


def check_length(headers: Mapping[str, str], payload: Payload) -> None:
    """Raise S3Error if the body is too large, or has neither a declared length nor chunked encoding."""
    if payload.size is None and "transfer-encoding" not in headers:
        raise S3Error("MissingContentLength")
    if (payload.size or 0) > MAX_BYTES:
        raise S3Error("EntityTooLarge", MaxSizeAllowed=str(MAX_BYTES))


def parse_metadata(request: S3Request, headers: Mapping[str, str]) -> Object:
    """Build an object's metadata from the request headers. Raises S3Error."""
    reject_managed_sse(headers)
    acl = acls.from_headers(headers)
    if acl:
        authorization.authorize_acl(request, request.backend.bucket(request.bucket), acl)
    stored = {name: check_value(name, headers.get(key, "")) for key, name in STORED_HEADERS.items()}
    stored["Content-Encoding"] = stored_encoding(headers)
    return _BLANK.replace(
        headers={name: value for name, value in stored.items() if value},
        meta=_user_metadata(headers),
        tags=_tags(headers),
        lock=object_lock_xml.from_headers(headers, request.node.stamp_ms()),
        acl=acl,
        storage=_storage_class(headers),
    )


def _user_metadata(headers: Mapping[str, str]) -> dict[str, str]:
    meta = {key.removeprefix(META): value for key, value in headers.items() if key.startswith(META)}
    if sum(len(key) + len(value) for key, value in meta.items()) > MAX_META_BYTES:
        raise S3Error("MetadataTooLarge", MaxSizeAllowed=str(MAX_META_BYTES))
    for name in meta:
        if not is_name(META + name):
            raise S3Error("InvalidArgument", "The name of user metadata must be valid in an HTTP header",
                          ArgumentName=META + name)
    return meta


def _tags(headers: Mapping[str, str]) -> dict[str, str]:
    if not (text := headers.get("x-amz-tagging")):
        return {}
    try:
        return check_tags(parse_qsl(text, keep_blank_values=True, errors="strict"), MAX_OBJECT_TAGS)
    except UnicodeError:
        raise S3Error("InvalidTag", "x-amz-tagging must be URL-encoded UTF-8") from None


def _storage_class(headers: Mapping[str, str]) -> str:
    """Return the requested storage class, or an empty string for STANDARD."""
    name = headers.get(STORAGE_CLASS, "").upper()
    if name and name not in STORAGE_CLASSES:
        raise S3Error("InvalidStorageClass", StorageClassRequested=headers[STORAGE_CLASS])
    return "" if name == "STANDARD" else name


def reject_managed_sse(headers: Mapping[str, str]) -> None:
    """Raise S3Error for SSE-S3 and SSE-KMS, so that data the client believes encrypted is never stored in plaintext."""
    sse_headers = {name: value for name, value in headers.items()
            if name.startswith(ENCRYPTION) and not name.startswith(sse_c.HEADER_PREFIX)}
    if not sse_headers:
        return
    kind, has_key = sse_headers.pop(ENCRYPTION, ""), any(name.startswith(sse_c.HEADER_PREFIX) for name in headers)
    if kind not in ENCRYPTIONS or has_key or (kind == "AES256" and sse_headers):
        raise S3Error("InvalidArgument", f"{ENCRYPTION} is one of {', '.join(ENCRYPTIONS)}, and comes with its own "
                                         "headers only", ArgumentName=ENCRYPTION, ArgumentValue=kind)
    raise S3Error("NotImplemented", "Only SSE-C encryption is supported; nothing was stored")


# --- reading -----------------------------------------------------------------------------------------

def get(request: S3Request) -> S3Response:
    """Handle GetObject and HeadObject."""
    query = request.query
    if ENCRYPTION in request.headers:
        raise S3Error("InvalidArgument", f"{ENCRYPTION} is only valid on writes", ArgumentName=ENCRYPTION)
    if version_id := query.get("versionId", ""):
        obj, data = request.backend.object(request.bucket, request.key, version_id), None
    else:
        obj, data = request.backend.read(request.bucket, request.key, request.method == "GET")
    obj = authorization.redact(request, require_content(request, obj))
    key = read_key(request.headers)
    check_key(obj.seal, key)
    check_read(request.headers, obj)
    headers = {
        "Content-Type": "binary/octet-stream", **obj.headers, **obj.validators, "Accept-Ranges": "bytes",
        **version_header(obj), **object_lock_xml.to_headers(obj.lock), **sse_c_headers(key),
        **_metadata_headers(obj.meta),
    }
    if obj.storage:
        headers[STORAGE_CLASS] = obj.storage
    if obj.tags:
        headers["x-amz-tagging-count"] = str(len(obj.tags))
    start, stop, status = select_range(request, obj, headers)
    if request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        if "partNumber" in query:
            headers |= checksum_headers(obj.part_checksums(int(query["partNumber"])))
        elif status == 200:
            headers |= checksum_headers(obj.sums)
    for name, value in query.items():
        if name.startswith("response-") and name.removeprefix("response-") in STORED_HEADERS:
            headers[STORED_HEADERS[name.removeprefix("response-")]] = check_value(name, value)
    if data is not None and key is None:
        return S3Response(data[start:stop], status, headers)
    return S3Response(RangeBody(reader(request, obj, key), start, stop - start), status, headers)


def _metadata_headers(meta: Mapping[str, str]) -> dict[str, str]:
    """Return the user metadata headers.

    Older releases stored names from forms that are invalid in a header. As in Amazon S3, those are only counted.
    """
    headers = {META + name: encode_metadata(value) for name, value in meta.items() if is_name(META + name)}
    if len(headers) < len(meta):
        headers["x-amz-missing-meta"] = str(len(meta) - len(headers))
    return headers


def require_content(request: S3Request, obj: Object) -> Object:
    """Return a version. Raises S3Error MethodNotAllowed if it is a delete marker."""
    if not obj.cid:
        raise S3Error(
            "MethodNotAllowed", headers=obj.marker_headers, Method=request.method, ResourceType="DeleteMarker"
        )
    return obj


def reader(request: S3Request, obj: Object, key: CustomerKey | None) -> Read:
    """Return a function that reads ranges of the object, decrypting them if there is an SSE-C key."""
    if key is None:
        return functools.partial(request.node.read, CID.parse(obj.cid))
    return functools.partial(sse_c.read, request.node, obj, key)


def checksum_headers(sums: Mapping[str, str]) -> dict[str, str]:
    """Return the headers for the stored checksum of an object or part, and for its type."""
    headers = {ALGORITHMS[name].header: value for name, value in sums.items() if name in ALGORITHMS}
    return {**headers, "x-amz-checksum-type": sums.get("type", "FULL_OBJECT")} if headers else {}


def version_header(obj: Object) -> dict[str, str]:
    """Return the `x-amz-version-id` header, unless this is the null version."""
    return {} if obj.is_null else {"x-amz-version-id": obj.version_id}


# --- responses ---------------------------------------------------------------------------------------

def xml_response(name: str, content: Any, headers: Mapping[str, str] | None = None, status: int = 200) -> S3Response:
    """Build a response whose body is an XML document with the root element `name`."""
    return S3Response(document(name, content), status, headers, content_type="application/xml")


def iso_time(at_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 timestamp for XML, truncated to seconds."""
    return _iso_time(at_ms // 1000)


@functools.lru_cache(1024)
def _iso_time(at_s: int) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
