"""Handlers for multipart uploads. Parts may arrive in any order, through any gateway and without a time limit.

Each part has its own ledger row, so it is retained like any other content. Completing an upload copies no data: the
parts' leaf blocks become the leaves of one file.

The upload's row decides races. An abort deletes it, a completion deletes it in the transaction that writes the object,
and a part that replaces another rewrites it. Each depends on that row, so of two that exclude each other, one fails.
"""

import re
import secrets
from collections.abc import Callable, Mapping
from itertools import islice
from urllib.parse import quote

from werkzeug.http import parse_date

from p2pfs import errors
from p2pfs.buckets import encryption, rows
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.buckets.rows import Object, to_objects, upload_id, upload_number
from p2pfs.buckets.transactions import rewrite
from p2pfs.gateway.buckets import sse, sse_c
from p2pfs.gateway.buckets.backend import KEY_PAGE
from p2pfs.gateway.buckets.copy_by_reference import share_content
from p2pfs.gateway.buckets.object_headers import validators
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.buckets.preconditions import WRITE_CONDITIONS, write_check
from p2pfs.gateway.buckets.sse_c import CustomerKey, check_key, read_key
from p2pfs.gateway.s3.authorization import authorize_upload_change
from p2pfs.gateway.s3.handlers import part_checksums
from p2pfs.gateway.s3.handlers.copy_object import SOURCE, copy_range, get_checksums, resolve_source, source_headers
from p2pfs.gateway.s3.handlers.put_object import check_length, new_key, parse_metadata
from p2pfs.gateway.s3.paging import parse_count
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, expiration_header, version_header, xml_response
from p2pfs.ledger.rows import ABSENT, EXISTS, MAX_VALUE_BYTES, RowKey, Txn
from p2pfs.s3_formats import checks, object_lock_xml
from p2pfs.s3_formats.access.acls import OWNER
from p2pfs.s3_formats.checksums import (
    ALGORITHM,
    ALGORITHMS,
    PREFIX,
    TYPE,
    elements,
    elements_with_type,
    encode,
    multipart_etag,
    stored_algorithm,
)
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import MAX_PARTS, CompletedPart, iso_time, read_complete

MIN_PART_BYTES = 5 * 1024 * 1024
PARTS_PER_READ = 500
VERSION_BYTES = 512
"""Room in a row for what the commit adds, such as the version's ID and its retention."""
CONTENT_BYTES = 768
"""Room for what a completion adds, with parts of equal size: the CID, the coding, checksums and the MAC."""
_RANGE = re.compile("bytes=([0-9]{1,15})-([0-9]{1,15})")
_PART_ETAG = re.compile("(?:[0-9a-f]{2})+")
SIZE = "x-amz-mp-object-size"
INITIATED = "x-amz-if-match-initiated-time"
REPEATED_HEADERS = {
    "x-amz-meta-*": "meta", "x-amz-acl": "acl", "x-amz-storage-class": "storage", "x-amz-tagging": "tags",
    object_lock_xml.MODE: "lock", object_lock_xml.UNTIL: "lock", object_lock_xml.HOLD: "lock",
}
"""CreateMultipartUpload headers that some clients repeat in later requests, and the `Object` fields that they set."""


def create(request: S3Request) -> S3Response:
    """Handle CreateMultipartUpload."""
    requested = parse_metadata(request, request.headers)
    checks.check_lockable(request.backend.bucket(request.bucket), requested.lock)
    sums = part_checksums.declared(request.headers)
    key, conditions = new_key(request), _check_conditions(request)
    last = request.node.ledger.rows(RowQuery(last_version=[rows.UPLOAD, request.bucket, request.key]), allow_stale=True)
    number = rows.next_upload_number(last.last_version, secrets.randbelow)
    upload = requested.replace(
        key=request.key, at=request.node.ledger.stamp_ms(), id=number, sums=sums, conditions=conditions,
        encryption=sse.upload_metadata(request.node, key),
    )
    if request.principal.is_write_once:
        upload = upload.replace(initiator=request.principal.access_key)
    if (size := len(upload.value())) > (limit := MAX_VALUE_BYTES - VERSION_BYTES - CONTENT_BYTES):
        raise S3Error("MetadataTooLarge", f"{size} bytes of metadata; the limit for an upload in parts is {limit}")
    row_key = _upload_row_key(request, number)
    bucket = rows.bucket_row_key(request.bucket)
    change = Txn(((row_key, upload.value()),), ((bucket, EXISTS), (row_key, ABSENT)))
    if (outcome := request.node.ledger.change(change)) == bucket:
        raise S3Error("NoSuchBucket", BucketName=request.bucket)
    if isinstance(outcome, RowKey):
        raise errors.Busy("another upload drew the same ID; try again")
    headers = {ALGORITHM: stored_algorithm(sums), TYPE: sums["type"]} if sums else {}
    headers |= sse.response_headers(upload.encryption, key, has_context=True)
    return xml_response("InitiateMultipartUploadResult", [
        ("Bucket", request.bucket), ("Key", request.key), ("UploadId", upload_id(number)),
    ], headers)


def _check_conditions(request: S3Request) -> dict[str, str]:
    """Check the conditions of a new upload, and return them, to be checked again when it is completed.

    Amazon takes them only on completion. minio-go sends them only here, and MinIO checks them.
    """
    if check := write_check(request.headers, request.key):
        check(request.backend.read_rows(request.bucket, RowKey(rows.OBJECT, request.bucket, request.key))[1][0])
    return {name: request.headers[name] for name in WRITE_CONDITIONS if name in request.headers}


def put_part(request: S3Request) -> S3Response:
    """Handle UploadPart and UploadPartCopy."""
    part = Object("", 0, request.node.ledger.stamp_ms(), _part_number(request))
    row_key, upload = _find_upload(request)
    _check_continuation(request, upload)
    key, declared = sse.part_key(request.node, upload, read_key(request.headers)), stored_algorithm(upload.sums)
    if SOURCE in request.headers:
        return _copy_part(request, row_key, upload, part, key)
    payload = request.payload("MD5", declared or "MD5")
    part_checksums.check_declared(upload, request.headers, payload.sent, "InvalidRequest")
    check_length(request.headers, payload)
    # Clients echo this checksum on completion, when they need not send the SSE-C key unless an algorithm was declared.
    name = declared or (payload.algorithm.name if payload.algorithm and not isinstance(key, CustomerKey) else "")
    with request.backend.open_upload(request.bucket) as content:
        part = content.write_body(request.body, payload, part, key)
        sums = {name: encode(payload.digests[name])} if name else {}
        _write_part(request, content, row_key, part_checksums.with_sums(part, sums, key))
    headers = {ALGORITHMS[name].header: value for name, value in sums.items()}
    headers |= sse.response_headers(upload.encryption, key)
    return S3Response(status=200, headers={"ETag": f'"{part.etag}"', **headers})


def _check_continuation(request: S3Request, upload: Object) -> None:
    """Raise S3Error InvalidRequest if a repeated header would change the upload, or its bucket no longer takes it."""
    if not upload.encryption and request.backend.cached_bucket(request.bucket).requires_encryption:
        raise S3Error("InvalidRequest", "The upload began before the bucket had default encryption: start it again")
    sse.check_repeated(request.headers, upload)
    names = {
        "x-amz-meta-*" if name.startswith("x-amz-meta-") else name for name in request.headers
    } & REPEATED_HEADERS.keys()
    if not names:
        return
    requested = parse_metadata(request, request.headers)
    for name in sorted(names):
        repeated, original = (getattr(it, REPEATED_HEADERS[name]) for it in (requested, upload))
        if not (repeated.items() <= original.items() if isinstance(repeated, dict) else repeated == original):
            raise S3Error("InvalidRequest", f"{name} differs from what the upload was created with")


def _copy_part(request: S3Request, row_key: RowKey, upload: Object, part: Object, key: sse.Key | None) -> S3Response:
    algorithm = stored_algorithm(upload.sums)
    _, origin = resolve_source(request)
    span = _source_range(request.headers, origin.length)
    with request.backend.open_upload(request.bucket) as content:
        if len(span) != origin.length or "-" in origin.etag or origin.encryption or key is not None:
            # the MD5 or the encryption differs from the source's
            part, sums = copy_range(request, content, origin, span, part, key, algorithm)
        else:
            part = share_content(request.node.ledger, request.bucket, origin, part).replace(etag=origin.etag)
            sums = get_checksums(request, origin, None, [algorithm] if algorithm else [])
        _write_part(request, content, row_key, part_checksums.with_sums(part, sums, key))
    return xml_response("CopyPartResult", [
        ("LastModified", iso_time(part.at)), ("ETag", f'"{part.etag}"'), *elements(sums),
    ], {**sse.response_headers(upload.encryption, key), **source_headers(origin)})


def _source_range(headers: Mapping[str, str], length: int) -> range:
    name = f"{SOURCE}-range"
    if not (text := headers.get(name)):
        return range(length)
    match = _RANGE.fullmatch(text)
    if match is None or not int(match[1]) <= int(match[2]):
        raise invalid_argument(name, "must be bytes=FIRST-LAST", text)
    if int(match[2]) >= length:
        raise S3Error("InvalidRange", ActualObjectSize=str(length), RangeRequested=text)
    return range(int(match[1]), int(match[2]) + 1)


def _write_part(request: S3Request, content: ObjectUpload, upload: RowKey, part: Object) -> None:
    """Write the part's row, replacing a part with the same number, provided that the upload still exists."""
    row_key = _parts_of(upload)._replace(version=part.id)
    written, backend = (row_key, part.value()), request.backend.committing(content)

    def replace() -> tuple[Txn, None]:
        change = rewrite(upload, _read_upload(request, upload))
        return change._replace(rows=(written, *change.rows)), None

    if not backend.commit(Txn((written,), ((upload, EXISTS), (row_key, ABSENT)))):
        backend.commit_in_turn(upload, replace)


def complete(request: S3Request) -> S3Response:
    """Handle CompleteMultipartUpload."""
    # checksum headers describe the object, not this body
    listed = read_complete(request.document(ignore_prefix=PREFIX))
    try:
        return _completed_response(request, _complete(request, listed))
    except S3Error as error:
        if error.code != "NoSuchUpload" or (written := _completed_object(request, listed)) is None:
            raise
    _check_size(request.headers, written.length)
    part_checksums.verify_retry(request.headers, written)
    return _completed_response(request, written)


def _complete(request: S3Request, listed: list[CompletedPart]) -> Object:
    row_key, upload = _find_upload(request)
    _check_continuation(request, upload)
    parts = _resolve_parts(listed, _read_listed(request, row_key, listed))
    _check_size(request.headers, sum(it.length for it in parts))
    key: sse.Key | None = _optional_key(request, upload)
    if encryption.is_managed(upload.encryption):
        key = sse.stored_key(request.node, upload, None)
    sums, part_sums = part_checksums.verify(request, upload, listed, parts, key)
    sizes = rows.pack_sizes([it.length for it in parts])
    if upload.encryption and not sizes:
        raise S3Error("InvalidRequest", f"The size of an encrypted upload's parts may change at most "
                                        f"{rows.MAX_PLAIN_PARTS - 1} times: use parts of equal size")
    new = upload.replace(
        etag=multipart_etag([bytes.fromhex(it.etag) for it in parts]),
        parts=sizes, sums=sums, part_sums=part_sums, upload=row_key.version, conditions={},
        encryption={**upload.encryption, "size": sum(it.length for it in parts)} if upload.encryption else {},
    )

    def check(current: Object | None) -> None:
        for headers in (upload.conditions, request.headers):
            if check_headers := write_check(headers, request.key):
                check_headers(current)

    def end_upload() -> Txn:
        seq = _read_upload(request, row_key).seq
        if seq != upload.seq:  # a part may have been replaced
            composed_parts = [entry._replace(etag=it.etag) for entry, it in zip(listed, parts, strict=True)]
            current = _resolve_parts(composed_parts, _read_listed(request, row_key, listed))
            # Only the parts' rows keep the borrowed blocks. An encrypted part that is sent again keeps only its ETag.
            if [(it.cid, it.coding) for it in current] != [(it.cid, it.coding) for it in parts]:
                raise S3Error("ServiceUnavailable", "A part was sent again during the completion; try again")
        return Txn(((row_key, None),), ((row_key, seq),))

    with request.backend.open_upload(request.bucket) as content:
        new = new.with_content(content.compose(parts)).replace(at=request.node.ledger.stamp_ms())
        if isinstance(key, sse.ManagedKey):  # the master key may have been rotated since the upload's row was read
            new = sse.with_metadata(request.node, new, sse.ManagedKey(key.key, upload.encryption), new.length)
        new = _fitted(new, [it.length for it in parts], lambda it: sse.bind(it, upload, key))
        written = request.backend.committing(content).put(request.bucket, new, check, along_with=end_upload)
    _delete_parts(request, row_key)
    return written


def _fitted(whole: Object, sizes: list[int], bind: Callable[[Object], Object]) -> Object:
    """Leave out what only requests for a single part need, if the row has no room for it. Raises S3Error."""
    obj, limit = bind(whole), MAX_VALUE_BYTES - VERSION_BYTES
    if len(obj.value()) > limit:
        obj = bind(whole.replace(parts=rows.size_runs(sizes) if whole.encryption else [], part_sums=[]))
    if obj.encryption and (size := len(obj.value())) > limit:
        raise S3Error("MetadataTooLarge", f"An encrypted object's metadata and part sizes take {size} bytes, and the "
                                          f"limit is {limit}: use parts of equal size, or less metadata")
    return obj


def _completed_object(request: S3Request, listed: list[CompletedPart]) -> Object | None:
    """Return the version that the same request produced, for a client that retries after losing the response."""
    number, etags = upload_number(request.query["uploadId"]), [it.etag for it in listed]
    recent = islice(request.backend.history(request.bucket, request.key), KEY_PAGE)
    written = next((it for it in recent if number and it.upload == number), None)
    if written is None or not written.etag.endswith(f"-{len(listed)}"):
        return None
    if all(etags) and not (
        all(map(_PART_ETAG.fullmatch, etags)) and written.etag == multipart_etag(list(map(bytes.fromhex, etags)))
    ):
        return None
    return written


def _completed_response(request: S3Request, written: Object) -> S3Response:
    path = quote(request.key if request.address.is_virtual_hosted else f"{request.bucket}/{request.key}")
    return xml_response("CompleteMultipartUploadResult", [
        ("Location", f"{request.wsgi.scheme}://{request.headers.get('host', '')}/{path}"), ("Bucket", request.bucket),
        ("Key", request.key), ("ETag", f'"{written.etag}"'), *elements_with_type(written.sums),
    ], {**version_header(written), **sse.response_headers(written.encryption), **expiration_header(request, written)})


def _optional_key(request: S3Request, upload: Object) -> CustomerKey | None:
    """Return the upload's SSE-C key if the request has one. Raises S3Error for a different key.

    botocore encodes the key and adds its MD5 only for some operations, so a key without the MD5 counts as absent.
    """
    if f"{sse_c.HEADER_PREFIX}key-md5" not in request.headers:
        return None
    key = read_key(request.headers)
    check_key(upload.encryption, key)
    return key


def _resolve_parts(listed: list[CompletedPart], stored: list[Object]) -> list[Object]:
    """Return the parts that the client lists. Raises S3Error InvalidPart or EntityTooSmall."""
    resolved, uploaded = [], {it.id: it for it in stored}
    for entry in listed:
        part = uploaded.get(entry.number)
        if part is None or entry.etag not in ("", part.etag):
            raise S3Error("InvalidPart", PartNumber=str(entry.number), ETag=entry.etag)
        resolved.append(part)
    for part in resolved[:-1]:
        if part.length < MIN_PART_BYTES:
            raise S3Error("EntityTooSmall", PartNumber=str(part.id), ProposedSize=str(part.length),
                          MinSizeAllowed=str(MIN_PART_BYTES))
    return resolved


def _check_size(headers: Mapping[str, str], size: int) -> None:
    if headers.get(SIZE, str(size)) != str(size):
        raise S3Error("InvalidRequest", f"{SIZE} is not the sum of the parts, which is {size}")


def abort(request: S3Request) -> S3Response:
    """Handle AbortMultipartUpload."""
    initiated = parse_date(request.headers.get(INITIATED))
    if initiated is None and INITIATED in request.headers:
        raise invalid_argument(INITIATED, "must be an HTTP date")
    try:
        row_key, upload = _find_upload(request)
        if initiated not in (None, validators(upload).modified):
            raise S3Error("PreconditionFailed", Condition=INITIATED)
        if not request.backend.commit(Txn(((row_key, None),), ((row_key, EXISTS),))):
            raise _no_such_upload(request)
    except S3Error as error:
        # With this header, Amazon does not mind that the upload is gone.
        if initiated is None or error.code != "NoSuchUpload":
            raise
    else:
        _delete_parts(request, row_key)
    return S3Response(status=204)


def _delete_parts(request: S3Request, upload: RowKey) -> None:
    """Delete the parts of an upload whose row is gone, in batches."""
    after = _parts_of(upload)
    for page in request.node.ledger.pages(after, 500, until=after.key + "\0"):
        request.node.ledger.change(Txn(tuple((RowKey(*row[:4]), None) for row in page)))


# --- listings ----------------------------------------------------------------------------------------

def parts(request: S3Request) -> S3Response:
    """Handle ListParts."""
    row_key, upload = _find_upload(request)
    key = _optional_key(request, upload)
    after = parse_count(request.query.get("part-number-marker") or "0", "part-number-marker")
    limit = min(parse_count(request.query.get("max-parts") or "1000", "max-parts"), 1000)
    remaining = _read_parts(request, row_key, after, limit + 1)
    listed = remaining[:limit]
    return xml_response("ListPartsResult", [
        ("Bucket", request.bucket), ("Key", request.key), ("UploadId", upload_id(row_key.version)),
        ("PartNumberMarker", after), ("NextPartNumberMarker", listed[-1].id if listed else 0), ("MaxParts", limit),
        ("IsTruncated", len(remaining) > limit), ("Initiator", OWNER), ("Owner", OWNER), *upload_fields(upload),
        *(("Part", [
            ("PartNumber", it.id), ("LastModified", iso_time(it.at)), ("ETag", f'"{it.etag}"'), ("Size", it.length),
            *elements(part_checksums.get_sums(it, key)),
        ]) for it in listed),
    ])


def upload_fields(upload: Object) -> list[tuple[str, str | None]]:
    """Return the upload's creation settings as ListParts and ListMultipartUploads report them."""
    return [
        ("StorageClass", upload.storage_class), ("ChecksumAlgorithm", stored_algorithm(upload.sums) or None),
        ("ChecksumType", upload.sums.get("type")),
    ]


# --- lookups by query parameter ----------------------------------------------------------------------

def _upload_row_key(request: S3Request, number: int) -> RowKey:
    return RowKey(rows.UPLOAD, request.bucket, request.key, number)


def _parts_of(upload: RowKey) -> RowKey:
    """Return the row key that precedes an upload's parts."""
    return RowKey(rows.PART, upload.bucket, upload_id(upload.version))


def _no_such_upload(request: S3Request) -> S3Error:
    return S3Error("NoSuchUpload", UploadId=request.query.get("uploadId", ""))


def _read_upload(request: S3Request, row_key: RowKey) -> Object:
    _, (upload,) = request.backend.read_rows(request.bucket, row_key)
    if upload is None:
        raise _no_such_upload(request)
    return upload


def _find_upload(request: S3Request) -> tuple[RowKey, Object]:
    """Look up the upload that the request names. Raises S3Error NoSuchUpload."""
    row_key = _upload_row_key(request, upload_number(request.query.get("uploadId", "")))
    upload = _read_upload(request, row_key)
    if request.method != "GET":
        authorize_upload_change(request, upload)
    return row_key, upload.replace(initiator="")  # the completed object does not keep it


def _read_parts(request: S3Request, upload: RowKey, after: int, limit: int) -> list[Object]:
    """Return the parts with numbers above `after`. Raises S3Error NoSuchUpload."""
    start = _parts_of(upload)._replace(version=after)
    pages = request.node.ledger.pages(start, min(limit, 1001), until=start.key + "\0")
    found = list(islice((part for page in pages for part in to_objects(page)), limit))
    _check_still_there(request, upload)
    return found


def _read_listed(request: S3Request, upload: RowKey, listed: list[CompletedPart]) -> list[Object]:
    """Like `_read_parts`, for the listed ones. So the memory follows the size of the request, not of the upload."""
    first, found = _parts_of(upload), []
    for start in range(0, len(listed), PARTS_PER_READ):
        row_keys = [first._replace(version=it.number) for it in listed[start : start + PARTS_PER_READ]]
        found += to_objects([it for it in request.node.ledger.rows_at(row_keys, allow_stale=True) if it])
    _check_still_there(request, upload)
    return found


def _check_still_there(request: S3Request, upload: RowKey) -> None:
    """Raise S3Error NoSuchUpload if parts may be missing because the upload has ended. Its own row goes first."""
    if request.node.ledger.rows_at([upload], allow_stale=True)[0] is None:
        raise _no_such_upload(request)


def _part_number(request: S3Request) -> int:
    number = parse_count(request.query.get("partNumber", ""), "partNumber")
    if not 1 <= number <= MAX_PARTS:
        raise S3Error("InvalidArgument", f"Part numbers must be from 1 to {MAX_PARTS}", ArgumentName="partNumber")
    return number
