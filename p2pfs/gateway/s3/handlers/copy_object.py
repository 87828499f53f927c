"""Handles CopyObject and the source of UploadPartCopy. Data is copied only if the stored bytes have to change."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.request_body import Upload
from p2pfs.gateway.s3 import access, acls, checksums, sse_c
from p2pfs.gateway.s3.addressing import check_key as check_key_length
from p2pfs.gateway.s3.checksums import ALGORITHMS, COMPOSITE, encode
from p2pfs.gateway.s3.conditions import check_read, write_check
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.objects import answer, describe, iso, keep_plain, key_headers, reader, version_header
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.sse_c import CustomerKey, check_key, read_key

SOURCE = "x-amz-copy-source"
SOURCE_OWNER = "x-amz-source-expected-bucket-owner"


class Source(NamedTuple):
    """The object that `x-amz-copy-source` names."""

    bucket: str
    key: str
    version_id: str
    """Empty for the current version."""


def parse_source(text: str) -> Source:
    """Parse a percent-encoded `[/]BUCKET/KEY[?versionId=ID]`. Raises S3Error InvalidArgument or KeyTooLongError."""
    with contextlib.suppress(UnicodeError):
        text = text.encode("latin-1").decode()  # header bytes arrive as Latin-1
    path, has_query, query = text.partition("?")
    name, _, version_id = query.partition("=")
    try:
        path, version_id = (unquote(it, errors="strict") for it in (path, version_id))
    except UnicodeError:
        raise S3Error("InvalidArgument", f"{SOURCE} must be percent-encoded UTF-8", ArgumentName=SOURCE) from None
    bucket, _, key = path.removeprefix("/").partition("/")
    if not bucket or not key or (has_query and (name != "versionId" or not version_id or "&" in query)):
        raise S3Error("InvalidArgument", f"{SOURCE} must be BUCKET/KEY or BUCKET/KEY?versionId=ID", ArgumentName=SOURCE)
    return Source(bucket, check_key_length(key), version_id)


def source(request: S3Request) -> tuple[Source, Object]:
    """Authorize and look up the source of a copy, and check its preconditions. Raises S3Error."""
    named = parse_source(request.headers[SOURCE])
    if Upload(request.body, content=request.payload()).read(1):
        raise S3Error("InvalidRequest", f"A request with {SOURCE} must not have a body")
    if request.headers.get(SOURCE_OWNER, acls.OWNER_ID) != acls.OWNER_ID:
        raise S3Error("AccessDenied", f"{SOURCE_OWNER}: the owner of all buckets is {acls.OWNER_ID}")
    access.need(request, Right.READ, "GetObject", *named)
    found = request.backend.object(*named)
    if not found.cid:
        raise S3Error("InvalidRequest", "The source of a copy may not be a delete marker")
    check_key(found.seal, read_key(request.headers, sse_c.OF_SOURCE))
    check_read(request.headers, found, f"{SOURCE}-")
    return named, found


def source_headers(found: Object) -> dict[str, str]:
    """Return the response header with the source's version ID, if it has one."""
    return {} if found.is_null else {f"{SOURCE}-version-id": found.version_id}


def take(
    request: S3Request, found: Object, span: range, described: Object, key: CustomerKey | None, algorithm: str
) -> tuple[Object, dict[str, str]]:
    """Store a range of the source as new content. Return `described` with that content, and the requested checksum."""
    read = reader(request, found, read_key(request.headers, sse_c.OF_SOURCE))
    running = {name: ALGORITHMS[name].new() for name in ("MD5", algorithm) if name}

    def pieces(_: Any) -> Generator[bytes, None, None]:
        for piece in read(span.start, len(span)) if span else ():
            for it in running.values():
                it.update(piece)
            yield bytes(piece)

    described = described.but(parts=[], part_sums=[], sums={})
    if key is not None:
        kept = sse_c.keep(request.node, pieces, described, key)
    else:
        kept = keep_plain(request, pieces, described).but(etag=running["MD5"].digest().hex())
    return kept, {algorithm: encode(running[algorithm].digest())} if algorithm else {}


def checksums_of(request: S3Request, found: Object, key: CustomerKey | None, names: Iterable[str]) -> dict[str, str]:
    """Return checksums of a whole object or part. The content is read only for those that are not stored."""
    stored = {} if found.sums.get("type") == COMPOSITE else found.sums
    sums = {name: stored.get(name, "") for name in names}
    if missing := [name for name, value in sums.items() if not value]:
        sums |= checksums.compute(missing, reader(request, found, key)(0, found.length) if found.length else ())
    return sums


def copy(request: S3Request) -> Response:
    """Handle CopyObject by writing a new row for the same content. Only an SSE-C source or target copies data."""
    named, found = source(request)
    headers = request.headers
    is_described, is_tagged = (_directive(headers, it, "REPLACE") for it in ("metadata", "tagging"))
    _directive(headers, "object-annotation", "EXCLUDE")  # either value is fine, since no object has annotations
    key, algorithm = read_key(headers), checksums.named_algorithm(headers)
    is_stored_anew = bool(found.seal) or key is not None
    is_changed = is_described or is_stored_anew or algorithm or "x-amz-storage-class" in headers
    if named == (request.bucket, request.key, "") and not is_changed:
        raise S3Error("InvalidRequest", "This copy of an object onto itself changes nothing")
    described = describe(request, headers)
    new = found.but(upload=0, lock=described.lock, acl=described.acl, storage=described.storage)
    if is_described:
        new = new.but(headers=described.headers, meta=described.meta)
    if is_tagged:
        new = new.but(tags=described.tags)
    else:
        access.authorize_copied_tags(request, named.bucket, found, named.version_id)
    if is_stored_anew:
        new, sums = take(request, found, range(found.length), new, key, algorithm if key is None else "")
        new = new.but(sums=sums)
    elif algorithm:
        new = new.but(sums=checksums_of(request, found, None, [algorithm]), part_sums=[])
    new = new.but(key=request.key, at=request.node.stamp_ms())
    written = request.backend.put(request.bucket, new, write_check(headers, request.key))
    return answer("CopyObjectResult", [
        ("LastModified", iso(written.at)), ("ETag", f'"{written.etag}"'), *checksums.elements_with_type(written.sums),
    ], {**version_header(written), **key_headers(key), **source_headers(found)})


def _directive(headers: Mapping[str, str], what: str, other: str) -> bool:
    """Return whether the directive is `other` rather than COPY."""
    name = f"x-amz-{what}-directive"
    directive = headers.get(name, "COPY")
    if directive not in ("COPY", other):
        raise S3Error("InvalidArgument", f"{name} is COPY or {other}", ArgumentName=name, ArgumentValue=directive)
    return directive == other
