"""Handles CopyObject and the source of UploadPartCopy. Data is copied only if the stored bytes have to change."""

from collections.abc import Generator, Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from p2pfs.buckets import encryption
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse, sse_c
from p2pfs.gateway.buckets.copy_by_reference import share_content
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.buckets.preconditions import check_read, write_check
from p2pfs.gateway.buckets.sse_c import CustomerKey, check_key, read_key
from p2pfs.gateway.common.upload_body import UploadBody
from p2pfs.gateway.http.threads_and_buffers import compute
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.handlers.get_object import reader
from p2pfs.gateway.s3.handlers.put_object import new_key, parse_metadata
from p2pfs.gateway.s3.request import S3Request, decode_source
from p2pfs.gateway.s3.response import S3Response, expiration_header, version_header, xml_response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats import checksums, encryption_config
from p2pfs.s3_formats.access import acls
from p2pfs.s3_formats.checks import check_key as check_key_length
from p2pfs.s3_formats.checksums import ALGORITHMS, COMPOSITE, encode
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION, with_redirect_of
from p2pfs.s3_formats.xml_documents import iso_time

SOURCE = "x-amz-copy-source"
SOURCE_OWNER = "x-amz-source-expected-bucket-owner"


class CopySource(NamedTuple):
    """The object that `x-amz-copy-source` names."""

    bucket: str
    key: str
    version_id: str
    """Empty for the current version."""


def parse_source(text: str) -> CopySource:
    """Parse a percent-encoded `[/]BUCKET/KEY[?versionId=ID]`. Raises S3Error InvalidArgument or KeyTooLongError."""
    _, has_query, query = text.partition("?")
    name, _, version_id = query.partition("=")
    bucket, _, key = decode_source(text).partition("/")
    if not bucket or not key or (has_query and (name != "versionId" or not version_id or "&" in query)):
        raise invalid_argument(SOURCE, "must be BUCKET/KEY or BUCKET/KEY?versionId=ID")
    return CopySource(bucket, check_key_length(key), unquote(version_id))


def choose_source(request: S3Request) -> None:
    """Let a raw `+` in the source be a plus, if the caller can read that object and none with a space in its place.

    This rewrites the header before the request is authorized, so that policies and the log see the key that is read.
    An object that the caller may not read counts as absent, so its existence changes nothing.
    """
    name, mark, query = request.headers.get(SOURCE, "").partition("?")
    if "+" in name:
        literal = name.replace("+", "%2B") + mark + query
        if not _is_readable(request, request.headers[SOURCE]) and _is_readable(request, literal):
            request.headers = request.headers | {SOURCE: literal}  # the signature covers the original


def _is_readable(request: S3Request, source: str) -> bool:
    origin = parse_source(source)
    try:
        authorization.authorize(request, Right.READ, "GetObject", *origin)
        request.backend.object(*origin)
    except S3Error as error:
        if error.code != "AccessDenied" and not error.code.startswith("NoSuch"):
            raise
        return False
    return True


def resolve_source(request: S3Request) -> tuple[CopySource, Object]:
    """Authorize and look up the source of a copy, and check its preconditions. Raises S3Error."""
    origin = parse_source(request.headers[SOURCE])
    if UploadBody(request.body, content=request.payload()).read(1):
        raise S3Error("InvalidRequest", f"A request with {SOURCE} must not have a body")
    if request.headers.get(SOURCE_OWNER, acls.OWNER_ID) != acls.OWNER_ID:
        raise S3Error("AccessDenied", f"{SOURCE_OWNER}: the owner of all buckets is {acls.OWNER_ID}")
    authorization.authorize(request, Right.READ, "GetObject", *origin)
    obj = request.backend.object(*origin)
    if not obj.cid:
        raise S3Error("InvalidRequest", "The source of a copy may not be a delete marker")
    check_key(obj.encryption, read_key(request.headers, sse_c.SOURCE_PREFIX))
    check_read(request.headers, obj, f"{SOURCE}-")
    request.backend = request.backend.copying(origin.bucket, obj, origin.version_id)
    return origin, obj


def source_headers(obj: Object) -> dict[str, str]:
    """Return the response header with the source's version ID, if it has one."""
    return {} if obj.is_null else {f"{SOURCE}-version-id": obj.version_id}


def _source_key(request: S3Request, obj: Object) -> sse.Key | None:
    return sse.stored_key(request.node, obj, read_key(request.headers, sse_c.SOURCE_PREFIX))


def _replaces_encrypted_source(request: S3Request, obj: Object) -> bool:
    return bool(obj.encryption) and parse_source(request.headers[SOURCE])[:2] == (request.bucket, request.key)


def copy_range(
    request: S3Request, upload: ObjectUpload, obj: Object, span: range, template: Object, key: sse.Key | None,
    algorithm: str,
) -> tuple[Object, dict[str, str]]:
    """Store a range of the source as new content. Return `template` with that content, and the requested checksum."""
    if key is None and _replaces_encrypted_source(request, obj):
        raise S3Error("InvalidRequest", "This upload would replace an encrypted object with its plaintext: "
                                        f"start it with {encryption_config.ALGORITHM}")
    read = reader(request, obj, _source_key(request, obj))
    hasher = ALGORITHMS[algorithm].new() if algorithm else None

    def chunks(_: Any) -> Generator[bytes]:
        for chunk in read(span.start, len(span)) if span else ():
            if hasher is not None:
                compute(len(chunk), hasher.update, chunk)
            yield bytes(chunk)

    stored = upload.write(chunks, template.replace(parts=[], part_sums=[], sums={}), key)
    return stored, {} if hasher is None else {algorithm: encode(hasher.digest())}


def get_checksums(request: S3Request, obj: Object, key: sse.Key | None, names: Iterable[str]) -> dict[str, str]:
    """Return checksums of a whole object or part. The content is read only for those that are not stored."""
    stored = {} if obj.sums.get("type") == COMPOSITE else obj.sums
    sums = {name: stored.get(name, "") for name in names}
    if missing := [name for name, value in sums.items() if not value]:
        sums |= checksums.compute(missing, reader(request, obj, key)(0, obj.length) if obj.length else ())
    return sums


def copy(request: S3Request) -> S3Response:
    """Handle CopyObject by writing a new row for the same content. Data is copied only to encrypt or decrypt it."""
    origin, obj = resolve_source(request)
    headers = request.headers
    replaces_meta, replaces_tags = (_has_directive(headers, it, "REPLACE") for it in ("metadata", "tagging"))
    _has_directive(headers, "object-annotation", "EXCLUDE")  # either value is fine, since no object has annotations
    key, algorithm = new_key(request), checksums.requested_algorithm(headers)
    changes_key = (
        encryption_config.ALGORITHM in headers or encryption.is_customer(obj.encryption)
        or sse.differs(key, obj.encryption)
    )
    is_changed = replaces_meta or changes_key or algorithm or "x-amz-storage-class" in headers
    if origin == (request.bucket, request.key, "") and not is_changed and REDIRECT_LOCATION not in headers:
        raise S3Error("InvalidRequest", "This copy of an object onto itself changes nothing")
    if key is None and _replaces_encrypted_source(request, obj):  # Amazon's default for every bucket is SSE-S3
        key = sse.managed_key(request.node, {"sse": encryption.SSE_S3})
    rewraps = encryption.is_managed(obj.encryption) and isinstance(key, sse.ManagedKey)
    copies_data = (bool(obj.encryption) or key is not None) and not rewraps
    template = parse_metadata(request, headers)
    new = obj.as_copy(template.lock, template.acl).replace(storage=template.storage)
    if replaces_meta:
        new = new.replace(headers=template.headers, meta=template.meta)
    else:
        new = new.replace(headers=with_redirect_of(headers, obj.headers))
    if replaces_tags:
        new = new.replace(tags=template.tags)
    else:
        authorization.authorize_copied_tags(request, origin.bucket, obj, origin.version_id)
    with request.backend.open_upload(request.bucket) as upload:
        if copies_data:
            algorithm = "" if isinstance(key, CustomerKey) else algorithm or checksums.stored_algorithm(obj.sums)
            new, sums = copy_range(request, upload, obj, range(obj.length), new, key, algorithm)
            new = new.replace(sums=sums)
        else:
            new, source_key = share_content(request.node.ledger, request.bucket, obj, new), _source_key(request, obj)
            if algorithm:
                new = new.replace(sums=get_checksums(request, obj, source_key, [algorithm]), part_sums=[])
            if key is not None and source_key is not None:
                new = sse.with_metadata(request.node, new, key._replace(key=source_key.key), obj.length)
                new = sse.with_binding_of(obj, new)
        new = new.replace(key=request.key, at=request.node.ledger.stamp_ms())
        written = request.backend.committing(upload).put(request.bucket, new, write_check(headers, request.key))
    return xml_response("CopyObjectResult", [
        ("LastModified", iso_time(written.at)), ("ETag", f'"{written.etag}"'),
        *checksums.elements_with_type(written.sums),
    ], {
        **version_header(written), **sse.response_headers(written.encryption, key, has_context=True),
        **source_headers(obj), **expiration_header(request, written),
    })


def _has_directive(headers: Mapping[str, str], subject: str, alternative: str) -> bool:
    """Return whether the directive is `alternative` rather than COPY."""
    name = f"x-amz-{subject}-directive"
    directive = headers.get(name, "COPY")
    if directive not in ("COPY", alternative):
        raise invalid_argument(name, f"must be COPY or {alternative}", directive)
    return directive == alternative
