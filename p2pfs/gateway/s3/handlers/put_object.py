"""Handles PutObject. Copies, forms and multipart uploads parse metadata with its functions."""

from collections.abc import Mapping
from urllib.parse import parse_qsl

from p2pfs.buckets import rows
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.preconditions import write_check
from p2pfs.gateway.buckets.sse_c import CustomerKey
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.payload import Payload, stored_encoding
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, checksum_headers, expiration_header, version_header
from p2pfs.ledger.rows import RowKey
from p2pfs.s3_formats import object_lock_xml
from p2pfs.s3_formats.access import acls
from p2pfs.s3_formats.checksums import encode
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.header_text import META, STORAGE_CLASS, STORAGE_CLASSES, STORED_HEADERS, check_value, is_name
from p2pfs.s3_formats.website_config import redirect_header
from p2pfs.s3_formats.xml_documents import check_tags

MAX_META_BYTES = 2048
MAX_OBJECT_TAGS = 10
MAX_BYTES = 5 * 1024**4
_BLANK = Object("", 0, 0, 0)


def put(request: S3Request) -> S3Response:
    """Handle PutObject."""
    backend, check = request.backend, write_check(request.headers, request.key)
    template = parse_metadata(request, request.headers)
    payload = request.payload("MD5")
    check_length(request.headers, payload)
    key = new_key(request)  # also fails on a missing bucket, before a long body is read
    if check is not None:
        check(backend.read_rows(request.bucket, RowKey(rows.OBJECT, request.bucket, request.key))[1][0])
    with backend.open_upload(request.bucket, may_batch=True) as upload:
        obj = upload.write_body(request.body, payload, template, key)
        request.confirm_caller()
        obj = obj.replace(key=request.key, at=request.node.ledger.stamp_ms(), sums=chosen_checksum(payload, key))
        written = backend.committing(upload).put(request.bucket, obj, check)
    return S3Response(status=200, headers={
        "ETag": f'"{written.etag}"', **checksum_headers(written.sums), **version_header(written),
        **sse.response_headers(written.encryption, key, has_context=True), **expiration_header(request, written),
    })


def new_key(request: S3Request) -> sse.Key | None:
    """Return the key with which to encrypt the request's new object, or None. Raises S3Error."""
    return sse.new_key(request.node, request.backend.cached_bucket(request.bucket), request.headers)


def chosen_checksum(payload: Payload, key: sse.Key | None) -> dict[str, str]:
    """Return the `sums` that the client wants stored. With SSE-C there are none: they would identify the plaintext."""
    if payload.algorithm is None or isinstance(key, CustomerKey):
        return {}
    return {payload.algorithm.name: encode(payload.digests[payload.algorithm.name])}


def check_length(headers: Mapping[str, str], payload: Payload) -> None:
    """Raise S3Error if the body is too large, or has neither a declared length nor chunked encoding."""
    if payload.size is None and "transfer-encoding" not in headers:
        raise S3Error("MissingContentLength")
    if (payload.size or 0) > MAX_BYTES:
        raise S3Error("EntityTooLarge", MaxSizeAllowed=str(MAX_BYTES))


def parse_metadata(request: S3Request, headers: Mapping[str, str]) -> Object:
    """Build an object's metadata from the request headers. Raises S3Error."""
    acl = acls.from_headers(headers)
    if acl:
        authorization.authorize_acl(request, request.backend.bucket(request.bucket), acl)
    return _BLANK.replace(
        headers=stored_headers(headers),
        meta=user_metadata(headers),
        tags=_tags(headers),
        lock=object_lock_xml.from_headers(headers, request.node.ledger.stamp_ms()),
        acl=acl,
        storage=_storage_class(headers),
    )


def stored_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the standard headers that an object keeps. Raises S3Error."""
    stored = {name: check_value(name, headers.get(key, "")) for key, name in STORED_HEADERS.items()}
    stored["Content-Encoding"] = stored_encoding(headers)
    return {name: value for name, value in stored.items() if value} | redirect_header(headers)


def user_metadata(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the `x-amz-meta-` headers without that prefix. Raises S3Error."""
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
