"""Handlers for multipart uploads. Parts may arrive in any order, through any gateway and without a time limit.

Each part has its own ledger row, so it is retained like any other content. Completing an upload copies no data: the
parts' leaf blocks become the leaves of one file.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from urllib.parse import quote

from werkzeug.http import parse_date

from p2pfs.core.meta.ledger import ABSENT, THERE, Change, RowKey
from p2pfs.gateway.s3 import lock_documents, rows, sse_c
from p2pfs.gateway.s3.acls import OWNER
from p2pfs.gateway.s3.checksums import (
    ALGORITHM,
    ALGORITHMS,
    PREFIX,
    TYPE,
    algorithm_of,
    elements,
    elements_with_type,
    encode,
    etag,
)
from p2pfs.gateway.s3.conditions import write_check
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers import part_checksums
from p2pfs.gateway.s3.handlers.copy_object import SOURCE, checksums_of, source, source_headers, take
from p2pfs.gateway.s3.handlers.objects import answer, check_length, describe, iso, keep, key_headers, version_header
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object, to_objects
from p2pfs.gateway.s3.sse_c import CustomerKey, check_key, read_key
from p2pfs.gateway.s3.xml_documents import MAX_PARTS, ChosenPart, read_complete

MIN_PART_BYTES = 5 * 1024 * 1024
_RANGE = re.compile("bytes=([0-9]{1,15})-([0-9]{1,15})")
_UPLOAD_ID = re.compile("[0-9a-f]{14}")
SIZE = "x-amz-mp-object-size"
INITIATED = "x-amz-if-match-initiated-time"
REPEATED = {
    "x-amz-meta-*": "meta", "x-amz-acl": "acl", "x-amz-storage-class": "storage", "x-amz-tagging": "tags",
    lock_documents.MODE: "lock", lock_documents.UNTIL: "lock", lock_documents.HOLD: "lock",
}
"""CreateMultipartUpload headers that some clients repeat in later requests, and the `Object` fields that they set."""


def begin(asked: S3Request) -> Response:
    """Handle CreateMultipartUpload."""
    described = describe(asked, asked.headers)
    lock_documents.check_bucket(asked.backend.bucket(asked.bucket), described.lock)
    sums = part_checksums.declared(asked.headers)
    number, key = int.from_bytes(os.urandom(7), "big"), read_key(asked.headers)
    upload = described.but(
        key=asked.key, at=asked.node.stamp_ms(), id=number, sums=sums, seal=key.mark() if key else {}
    )
    place = _upload_place(asked, number)
    bucket = rows.bucket_place(asked.bucket)
    if asked.node.change(Change(((place, upload.value()),), ((bucket, THERE), (place, ABSENT)))) == bucket:
        raise S3Error("NoSuchBucket", BucketName=asked.bucket)
    headers = {**({ALGORITHM: algorithm_of(sums), TYPE: sums["type"]} if sums else {}), **key_headers(key)}
    return answer("InitiateMultipartUploadResult", [
        ("Bucket", asked.bucket), ("Key", asked.key), ("UploadId", upload_id(number)),
    ], headers)


def put_part(asked: S3Request) -> Response:
    """Handle UploadPart and UploadPartCopy."""
    part = Object("", 0, asked.node.stamp_ms(), _part_number(asked))
    place, upload = _find(asked)
    _check_repeated(asked, upload)
    key, declared = read_key(asked.headers), algorithm_of(upload.sums)
    check_key(upload.seal, key)
    if SOURCE in asked.headers:
        return _copy_part(asked, place, part, key, declared)
    payload = asked.payload("MD5", declared or "MD5")
    part_checksums.check_declared(upload, asked.headers, payload.sent, "InvalidRequest")
    check_length(asked.headers, payload)
    part = keep(asked, payload, part, key)
    # Clients echo this checksum on completion, when they need not send the SSE-C key unless an algorithm was declared.
    name = declared or (payload.algorithm.name if payload.algorithm and key is None else "")
    sums = {name: encode(payload.digests[name])} if name else {}
    _write_part(asked, place, part_checksums.with_sums(part, sums, key))
    headers = {ALGORITHMS[name].header: value for name, value in sums.items()}
    return Response(status=200, headers={"ETag": f'"{part.etag}"', **headers, **key_headers(key)})


def _check_repeated(asked: S3Request, upload: Object) -> None:
    """Raise S3Error InvalidRequest if a header in REPEATED would change the upload."""
    names = {"x-amz-meta-*" if name.startswith("x-amz-meta-") else name for name in asked.headers} & REPEATED.keys()
    if not names:
        return
    described = describe(asked, asked.headers)
    for name in sorted(names):
        again, first = (getattr(it, REPEATED[name]) for it in (described, upload))
        if not (again.items() <= first.items() if isinstance(again, dict) else again == first):
            raise S3Error("InvalidRequest", f"{name} differs from what the upload was created with")


def _copy_part(asked: S3Request, place: RowKey, part: Object, key: CustomerKey | None, algorithm: str) -> Response:
    _, found = source(asked)
    span = _source_range(asked.headers, found.length)
    if len(span) != found.length or "-" in found.etag or found.seal or key is not None:
        # the MD5 or the encryption differs from the source's
        part, sums = take(asked, found, span, part, key, algorithm)
    else:
        part = part.but(
            cid=found.cid, size=found.size, blocks=found.blocks, replicas=found.replicas, etag=found.etag
        )
        sums = checksums_of(asked, found, None, [algorithm] if algorithm else [])
    _write_part(asked, place, part_checksums.with_sums(part, sums, key))
    return answer("CopyPartResult", [
        ("LastModified", iso(part.at)), ("ETag", f'"{part.etag}"'), *elements(sums),
    ], {**key_headers(key), **source_headers(found)})


def _source_range(headers: Mapping[str, str], length: int) -> range:
    name = f"{SOURCE}-range"
    if not (text := headers.get(name)):
        return range(length)
    match = _RANGE.fullmatch(text)
    if match is None or not int(match[1]) <= int(match[2]):
        raise S3Error("InvalidArgument", f"{name} must be bytes=FIRST-LAST", ArgumentName=name, ArgumentValue=text)
    if int(match[2]) >= length:
        raise S3Error("InvalidRange", ActualObjectSize=str(length), RangeRequested=text)
    return range(int(match[1]), int(match[2]) + 1)


def _write_part(asked: S3Request, upload: RowKey, part: Object) -> None:
    """Write the part's row, replacing a part with the same number, provided that the upload still exists."""
    place = RowKey(rows.PART, asked.bucket, upload_id(upload.version), part.id)
    if isinstance(asked.node.change(Change(((place, part.value()),), ((upload, THERE),))), RowKey):
        raise S3Error("NoSuchUpload", UploadId=upload_id(upload.version))


def complete(asked: S3Request) -> Response:
    """Handle CompleteMultipartUpload."""
    chosen = read_complete(asked.document(without=PREFIX))  # checksum headers describe the object, not this body
    try:
        place, upload = _find(asked)
    except S3Error:
        if (written := _completed(asked)) is None:
            raise
        _check_size(asked.headers, written.length)
        part_checksums.verify_again(asked.headers, written)
        return _tell_completed(asked, written)
    _check_repeated(asked, upload)
    parts = _chosen(chosen, {it.id: it for it in _parts(asked, place)})
    backend, check = asked.backend, write_check(asked.headers, asked.key)
    _check_size(asked.headers, sum(it.length for it in parts))
    sums, part_sums = part_checksums.verify(asked, upload, chosen, parts, _optional_key(asked, upload))
    sizes = rows.packed([it.length for it in parts])
    if upload.seal and not sizes:
        raise S3Error("InvalidRequest", "With SSE-C, the parts must have fewer distinct sizes")
    composed = asked.node.compose([(it.cid, it.size) for it in parts])
    new = upload.but(
        at=asked.node.stamp_ms(), cid=composed["cid"], size=composed["size"], blocks=composed["blocks"],
        replicas=composed["replicas"], etag=etag([bytes.fromhex(it.etag) for it in parts]),
        parts=sizes, sums=sums, part_sums=part_sums, upload=place.version,
        seal={**upload.seal, "size": sum(it.length for it in parts)} if upload.seal else {},
    )
    written = backend.put(asked.bucket, new, check)
    _clear(asked, place)
    return _tell_completed(asked, written)


def _completed(asked: S3Request) -> Object | None:
    """Return the object that this upload produced, for a client that retries after losing the response."""
    _, (newest,) = asked.backend.bucket_and(asked.bucket, RowKey(rows.OBJECT, asked.bucket, asked.key))
    is_it = newest is not None and newest.upload and upload_id(newest.upload) == asked.query["uploadId"]
    return newest if is_it else None


def _tell_completed(asked: S3Request, written: Object) -> Response:
    path = quote(asked.key if asked.address.is_by_host else f"{asked.bucket}/{asked.key}")
    return answer("CompleteMultipartUploadResult", [
        ("Location", f"{asked.wsgi.scheme}://{asked.headers.get('host', '')}/{path}"), ("Bucket", asked.bucket),
        ("Key", asked.key), ("ETag", f'"{written.etag}"'), *elements_with_type(written.sums),
    ], version_header(written))


def _optional_key(asked: S3Request, upload: Object) -> CustomerKey | None:
    """Return the upload's SSE-C key if the request has one. Raises S3Error for a different key.

    botocore encodes the key and adds its MD5 only for some operations, so a key without the MD5 counts as absent.
    """
    if f"{sse_c.NAMES}key-md5" not in asked.headers:
        return None
    key = read_key(asked.headers)
    check_key(upload.seal, key)
    return key


def _chosen(chosen: list[ChosenPart], there: dict[int, Object]) -> list[Object]:
    """Return the parts that the client lists. Raises S3Error InvalidPart or EntityTooSmall."""
    found = []
    for it in chosen:
        part = there.get(it.number)
        if part is None or it.etag not in ("", part.etag):
            raise S3Error("InvalidPart", PartNumber=str(it.number), ETag=it.etag)
        found.append(part)
    for part in found[:-1]:
        if part.length < MIN_PART_BYTES:
            raise S3Error("EntityTooSmall", PartNumber=str(part.id), ProposedSize=str(part.length),
                          MinSizeAllowed=str(MIN_PART_BYTES))
    return found


def _check_size(headers: Mapping[str, str], size: int) -> None:
    if headers.get(SIZE, str(size)) != str(size):
        raise S3Error("InvalidRequest", f"{SIZE} is not the sum of the parts, which is {size}")


def abort(asked: S3Request) -> Response:
    """Handle AbortMultipartUpload."""
    initiated = parse_date(asked.headers.get(INITIATED))
    if initiated is None and INITIATED in asked.headers:
        raise S3Error("InvalidArgument", f"{INITIATED} must be an HTTP date", ArgumentName=INITIATED)
    try:
        place, upload = _find(asked)
    except S3Error as error:
        if initiated is None or error.code != "NoSuchUpload":
            raise
        return Response(status=204)
    if initiated not in (None, upload.modified):
        raise S3Error("PreconditionFailed", Condition=INITIATED)
    _clear(asked, place)
    return Response(status=204)


def _clear(asked: S3Request, place: RowKey) -> None:
    """Delete the upload's row, which makes its parts unreachable, and then delete the parts in batches."""
    asked.node.change(Change(((place, None),)))
    after = RowKey(rows.PART, asked.bucket, upload_id(place.version))
    while found := asked.node.rows(after=after, limit=500, until=after.key + "\0", is_old_enough=True)["rows"]:
        asked.node.change(Change(tuple((RowKey(*row[:4]), None) for row in found)))
        after = RowKey(*found[-1][:4])


# --- listings ----------------------------------------------------------------------------------------

def parts(asked: S3Request) -> Response:
    """Handle ListParts."""
    place, upload = _find(asked)
    key = _optional_key(asked, upload)
    after = whole(asked.query.get("part-number-marker") or "0", "part-number-marker")
    most = min(whole(asked.query.get("max-parts") or "1000", "max-parts"), 1000)
    found = [it for it in _parts(asked, place) if it.id > after]
    shown = found[:most]
    return answer("ListPartsResult", [
        ("Bucket", asked.bucket), ("Key", asked.key), ("UploadId", upload_id(place.version)),
        ("PartNumberMarker", after), ("NextPartNumberMarker", shown[-1].id if shown else 0), ("MaxParts", most),
        ("IsTruncated", len(found) > most), ("Initiator", OWNER), ("Owner", OWNER), *upload_fields(upload),
        *(("Part", [
            ("PartNumber", it.id), ("LastModified", iso(it.at)), ("ETag", f'"{it.etag}"'), ("Size", it.length),
            *elements(part_checksums.known_sums(it, key)),
        ]) for it in shown),
    ])


def upload_fields(upload: Object) -> list[tuple[str, str | None]]:
    """Return the upload's creation settings as ListParts and ListMultipartUploads report them."""
    return [
        ("StorageClass", upload.storage_class), ("ChecksumAlgorithm", algorithm_of(upload.sums) or None),
        ("ChecksumType", upload.sums.get("type")),
    ]


# --- lookups by query parameter ----------------------------------------------------------------------

def _upload_place(asked: S3Request, number: int) -> RowKey:
    return RowKey(rows.UPLOAD, asked.bucket, asked.key, number)


def _find(asked: S3Request) -> tuple[RowKey, Object]:
    """Look up the upload that the request names. Raises S3Error NoSuchUpload."""
    text = asked.query.get("uploadId", "")
    place = _upload_place(asked, upload_number(text))
    _, (found,) = asked.backend.bucket_and(asked.bucket, place)
    if found is None:
        raise S3Error("NoSuchUpload", UploadId=text)
    return place, found


def _parts(asked: S3Request, upload: RowKey) -> list[Object]:
    found: list[Object] = []
    after = RowKey(rows.PART, asked.bucket, upload_id(upload.version))
    while some := asked.node.rows(after=after, limit=1000, until=after.key + "\0", is_old_enough=True)["rows"]:
        found += to_objects(some)
        after = RowKey(*some[-1][:4])
    return found


def upload_id(number: int) -> str:
    """Format an upload's number as the UploadId that clients see."""
    return f"{number:014x}"


def upload_number(text: str) -> int:
    """The inverse of `upload_id`. Any other text becomes 0, which sorts before all uploads."""
    return int(text, 16) if _UPLOAD_ID.fullmatch(text) else 0


def _part_number(asked: S3Request) -> int:
    number = whole(asked.query.get("partNumber", ""), "partNumber")
    if not 1 <= number <= MAX_PARTS:
        raise S3Error("InvalidArgument", f"Part numbers must be from 1 to {MAX_PARTS}", ArgumentName="partNumber")
    return number


def whole(text: str, name: str) -> int:
    """Parse a non-negative integer parameter. Raises S3Error InvalidArgument."""
    if not (text.isascii() and text.isdigit() and len(text) <= 10):
        raise S3Error("InvalidArgument", f"{name} must be a whole number", ArgumentName=name, ArgumentValue=text)
    return int(text)
