"""Handles PutObject. Copies, forms and multipart uploads parse metadata and store bodies with its functions."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from urllib.parse import parse_qsl

from p2pfs.core.buckets import rows
from p2pfs.core.buckets.rows import Object
from p2pfs.core.meta.ledger import RowKey
from p2pfs.crypt.segments import ciphertext_size
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.encrypted_content import Encryptor
from p2pfs.gateway.buckets.preconditions import write_check
from p2pfs.gateway.buckets.sse_c import CustomerKey
from p2pfs.gateway.common.upload_body import Upload
from p2pfs.gateway.s3.auth import authorization
from p2pfs.gateway.s3.expiration_header import expiration_header
from p2pfs.gateway.s3.object_responses import checksum_headers, version_header
from p2pfs.gateway.s3.payload import Payload, stored_encoding
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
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
    content = None
    with contextlib.ExitStack() as memory:
        if backend.small_objects.admits(size := _batched_size(payload, key)):
            reserve = functools.partial(memory.enter_context, backend.small_objects.reserved(size))
            content = Upload(request.body, content=payload).read_all(reserve)
            obj = _with_checksums(template.replace(size=len(content)), payload)
            if key is not None:
                obj = sse.with_metadata(request.node, obj, key, len(content))
                content = Encryptor(key.key).encrypt(content, is_last=True)
                obj = obj.replace(size=len(content))
        else:
            obj = store_body(request, payload, template, key)
        request.confirm_caller()
        obj = obj.replace(key=request.key, at=request.node.ledger.stamp_ms())
        written = backend.put(request.bucket, obj, check, content)
    return S3Response(status=200, headers={
        "ETag": f'"{written.etag}"', **checksum_headers(written.sums), **version_header(written),
        **sse.response_headers(written.encryption, key, has_context=True), **expiration_header(request, written),
    })


def new_key(request: S3Request) -> sse.Key | None:
    """Return the key with which to encrypt the request's new object, or None. Raises S3Error."""
    return sse.new_key(request.node, request.backend.cached_bucket(request.bucket), request.headers)


def _batched_size(payload: Payload, key: sse.Key | None) -> int:
    """Return the size that the content will have when stored, or 0 if it cannot be written in a batch."""
    if payload.size is None or isinstance(key, CustomerKey):
        return 0
    return payload.size if key is None else ciphertext_size(payload.size)


def store_body(request: S3Request, payload: Payload, template: Object, key: sse.Key | None) -> Object:
    """Store the body durably, without a pin or a row yet. Return `template` with the content's fields filled in."""
    body, node = request.body, request.node
    if key is None and payload.is_whole(body) and body.can_hand_over:
        with body.handed_over() as raw:
            content, digests = node.uploads.store_connection(raw, request.bucket, payload.algorithms)
        payload.verify(digests)
        return _with_checksums(template.replace(**content._asdict(), encryption={}), payload)
    chunks = Upload(body, content=payload).chunks
    if key is None:  # the node hashes concurrent uploads together
        with payload.md5_elsewhere() as digests:
            content, digests["MD5"] = node.uploads.store_with_md5(chunks, request.bucket)
        return _with_checksums(template.replace(**content._asdict(), encryption={}), payload)
    stored = sse.store(node, request.bucket, chunks, template, key)
    return stored if isinstance(key, CustomerKey) else _with_checksums(stored, payload)


def _with_checksums(obj: Object, payload: Payload) -> Object:
    """Return the object with its ETag and the checksum that the client chose."""
    algorithm, digests = payload.algorithm, payload.digests
    sums = {} if algorithm is None else {algorithm.name: encode(digests[algorithm.name])}
    return obj.replace(etag=digests["MD5"].hex(), sums=sums)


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
