"""Lists the objects, the versions and the multipart uploads of a bucket."""

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from p2pfs.access.key_format import REGION
from p2pfs.buckets import rows
from p2pfs.buckets.rows import UPLOAD, Object, to_objects, upload_id, upload_number
from p2pfs.buckets.transactions import ALL_VERSIONS
from p2pfs.gateway.buckets.backend import Listed
from p2pfs.gateway.s3.authorization import narrow_listing
from p2pfs.gateway.s3.handlers.multipart import upload_fields
from p2pfs.gateway.s3.paging import (
    ListRequest,
    Marker,
    encode_token,
    list_entries,
    list_page,
    parse_count,
    parse_list_buckets,
    parse_list_v1,
    parse_list_v2,
    parse_list_versions,
)
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.ledger.rows import RowKey
from p2pfs.s3_formats.access.acls import OWNER
from p2pfs.s3_formats.checksums import FULL_OBJECT, stored_algorithm
from p2pfs.s3_formats.error_codes import invalid_argument
from p2pfs.s3_formats.xml_documents import RawXml, iso_time, key_encoder, text

_OWNER = f"<Owner>{''.join(f'<{name}>{value}</{name}>' for name, value in OWNER)}</Owner>"
PAGE = 1000
OPTIONAL_ATTRIBUTES = "x-amz-optional-object-attributes"
Fields = Iterable[tuple[str, Any]]


def buckets(request: S3Request) -> S3Response:
    """Handle ListBuckets, returning only the buckets that the access key may see."""
    params = parse_list_buckets(request.query)
    is_our_region = request.query.get("bucket-region", "") in ("", REGION)
    visible = _visible_buckets(request, params) if is_our_region else iter(())
    listed = [(it.name, it.at) for it in islice(visible, params.max_entries)]  # their settings may be large
    return xml_response("ListAllMyBucketsResult", [
        ("Owner", OWNER),
        ("Buckets", (("Bucket", _bucket_xml(name, at)) for name, at in listed)),
        ("ContinuationToken", encode_token(listed[-1][0]) if next(visible, None) else None),
        ("Prefix", params.prefix or None),
    ])


def _visible_buckets(request: S3Request, params: ListRequest) -> Iterator[rows.BucketInfo]:
    after = params.marker
    while batch := request.backend.buckets(after):
        yield from (it for it in batch if it.name.startswith(params.prefix) and request.principal.is_in_scope(it.name))
        after = batch[-1].name


def _bucket_xml(name: str, created_ms: int) -> RawXml:
    return RawXml(
        f"<Bucket><Name>{text(name)}</Name><CreationDate>{iso_time(created_ms)}</CreationDate>"
        f"<BucketRegion>{REGION}</BucketRegion></Bucket>"
    )


def objects(request: S3Request) -> S3Response:
    """Handle ListObjects and ListObjectsV2."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    is_v2 = _choice(query, "list-type", "1", "2") == "2"
    params = narrow_listing(request, "ListBucket", parse_list_v2(query) if is_v2 else parse_list_v1(query))
    result = list_page(backend.row_source(rows.OBJECT, request.bucket), params)
    encode = key_encoder(query.get("encoding-type", ""))
    has_owner = _choice(query, "fetch-owner", "false", "true") == "true" or not is_v2
    fields = common_fields(request, params, result.is_truncated)
    if is_v2:
        fields += [
            ("KeyCount", len(result.rows) + len(result.prefixes)),
            ("StartAfter", encode(query.get("start-after", "")) or None),
            ("ContinuationToken", query.get("continuation-token")),
            ("NextContinuationToken", encode_token(result.next_marker) if result.is_truncated else None),
        ]
    else:
        has_next_marker = result.is_truncated and params.delimiter
        fields += [
            ("Marker", encode(params.marker)), ("NextMarker", encode(result.next_marker) if has_next_marker else None)
        ]
    fields += [("Contents", _contents_xml(it, encode(it.key), has_owner)) for it in result.rows]
    fields += common_prefixes(result.prefixes, encode)
    return xml_response("ListBucketResult", fields)


def _choice(inputs: Mapping[str, str], name: str, *choices: str) -> str:
    """Return a parameter or header in lowercase, or "" if absent. Raises S3Error InvalidArgument unless in `choices`.
    """
    value = inputs.get(name, "").lower()
    if value and value not in map(str.lower, choices):
        raise invalid_argument(name, f"must be {' or '.join(choices)}", inputs[name])
    return value


def common_fields(request: S3Request, params: ListRequest, is_truncated: bool) -> list[tuple[str, Any]]:
    """Return the leading XML elements that object and version listings share."""
    _choice(request.headers, OPTIONAL_ATTRIBUTES, "RestoreStatus")  # only archived objects would have one
    encoding = request.query.get("encoding-type", "")
    encode = key_encoder(encoding)
    return [
        ("Name", request.bucket), ("Prefix", encode(params.prefix)), ("Delimiter", encode(params.delimiter) or None),
        ("MaxKeys", params.max_entries), ("EncodingType", encoding or None), ("IsTruncated", is_truncated),
    ]


def common_prefixes(prefixes: Sequence[str], encode: Any) -> list[tuple[str, Any]]:
    """Return the CommonPrefixes elements that end a listing."""
    return [("CommonPrefixes", [("Prefix", encode(prefix))]) for prefix in prefixes]


def _contents_xml(obj: Object, key: str, has_owner: bool) -> RawXml:
    # A page has up to 1000 of these. Building them from name/value pairs would dominate the request's time.
    return RawXml(
        f"<Contents><Key>{text(key)}</Key><LastModified>{iso_time(obj.at)}</LastModified>"
        f'<ETag>"{text(obj.etag)}"</ETag><Size>{obj.length}</Size>{checksum_fields(obj)}'
        f"{_OWNER if has_owner else ''}<StorageClass>{text(obj.storage_class)}</StorageClass></Contents>"
    )


def checksum_fields(obj: Object) -> RawXml:
    """Return the ChecksumAlgorithm and ChecksumType elements if the object has a checksum."""
    return _checksum_fields(obj.sums.get("type", FULL_OBJECT), *obj.sums)


@functools.lru_cache
def _checksum_fields(kind: str, *names: str) -> RawXml:
    name = stored_algorithm(dict.fromkeys(names, ""))
    return RawXml(name and f"<ChecksumAlgorithm>{name}</ChecksumAlgorithm><ChecksumType>{text(kind)}</ChecksumType>")


def uploads(request: S3Request) -> S3Response:
    """List one page of uploads, starting after `key-marker` and `upload-id-marker`."""
    query = request.query
    request.backend.bucket(request.bucket)
    encode = key_encoder(query.get("encoding-type", ""))
    max_uploads = min(parse_count(query.get("max-uploads") or str(PAGE), "max-uploads"), PAGE)
    params = ListRequest(query.get("prefix", ""), query.get("delimiter", ""), query.get("key-marker", ""), max_uploads)
    params = narrow_listing(request, "ListBucketMultipartUploads", params)
    marker = query.get("upload-id-marker", "")

    def fetch(start: Marker, limit: int, until: str | None) -> Listed:
        page = request.node.ledger.rows_after(RowKey(UPLOAD, request.bucket, start.key, start.id or 0), limit, until)
        return Listed([(upload, False) for upload in to_objects(page)], len(page) == limit)

    listed, prefixes, last = list_entries(fetch, params, upload_number(marker) if marker else None)
    return xml_response("ListMultipartUploadsResult", [
        ("Bucket", request.bucket), ("KeyMarker", encode(params.marker)), ("UploadIdMarker", marker),
        ("NextKeyMarker", encode(last.key) if last else None),
        ("NextUploadIdMarker", upload_id(last.id) if last and last.id else None), ("Prefix", encode(params.prefix)),
        ("Delimiter", encode(params.delimiter) or None), ("MaxUploads", max_uploads), ("IsTruncated", last is not None),
        ("EncodingType", query.get("encoding-type") or None),
        *(("Upload", [
            ("Key", encode(upload.key)), ("UploadId", upload_id(upload.id)), ("Initiator", OWNER), ("Owner", OWNER),
            *upload_fields(upload), ("Initiated", iso_time(upload.at)),
        ]) for upload, _ in listed),
        *common_prefixes(prefixes, encode),
    ])


def versions(request: S3Request) -> S3Response:
    """List one page of versions, starting after `key-marker` and `version-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    params = narrow_listing(request, "ListBucketVersions", parse_list_versions(query))
    marker_id = None
    if (version_id := query.get("version-id-marker")) and params.includes(params.marker):
        marker_id = backend.marker_position(request.bucket, params.marker, version_id)

    def fetch(start: Marker, limit: int, until: str | None) -> Listed:
        before = ALL_VERSIONS if start.id is None else start.id
        return backend.list_versions(request.bucket, start.key, before, limit, until)

    listed, prefixes, last = list_entries(fetch, params, marker_id)
    encode = key_encoder(query.get("encoding-type", ""))
    fields = common_fields(request, params, last is not None)
    fields += [
        ("KeyMarker", encode(params.marker)), ("VersionIdMarker", query.get("version-id-marker", "")),
        ("NextKeyMarker", encode(last.key) if last else None),
        ("NextVersionIdMarker", f"{last.id:016x}" if last and last.id else None),
    ]
    fields += [_version_element(it, encode(it.key), is_latest) for it, is_latest in listed]
    return xml_response("ListVersionsResult", fields + common_prefixes(prefixes, encode))


def _version_element(obj: Object, key: str, is_latest: bool) -> tuple[str, Fields]:
    fields: Iterable[tuple[str, Any]] = [
        ("Key", key), ("VersionId", obj.version_id), ("IsLatest", is_latest), ("LastModified", iso_time(obj.at))
    ]
    if not obj.cid:
        return "DeleteMarker", [*fields, ("Owner", OWNER)]
    return "Version", [
        *fields, ("ETag", f'"{obj.etag}"'), ("Size", obj.length), ("Owner", OWNER), ("StorageClass", obj.storage_class),
        ("Checksum", checksum_fields(obj)),
    ]
