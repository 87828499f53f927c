"""Handlers for ListBuckets, ListObjects and ListObjectsV2."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from p2pfs.gateway.s3 import rows
from p2pfs.gateway.s3.acls import OWNER
from p2pfs.gateway.s3.checksums import FULL_OBJECT, algorithm_of
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.bucket_settings import REGION
from p2pfs.gateway.s3.handlers.objects import answer, iso
from p2pfs.gateway.s3.paging import ListRequest, page, parse_list_buckets, parse_list_v1, parse_list_v2, token
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.xml_documents import RawXml, namer, text

_OWNER = f"<Owner>{''.join(f'<{name}>{value}</{name}>' for name, value in OWNER)}</Owner>"
PAGE = 1000
OPTIONAL_ATTRIBUTES = "x-amz-optional-object-attributes"
Fields = Iterable[tuple[str, Any]]


def buckets(request: S3Request) -> Response:
    """Handle ListBuckets, returning only the buckets that the access key may see."""
    wish = parse_list_buckets(request.query)
    found, after = [], wish.marker
    is_here = request.query.get("bucket-region", "") in ("", REGION)
    while is_here and (some := request.backend.buckets(after)):
        found += [it for it in some if it.name.startswith(wish.prefix) and request.only_bucket in ("", it.name)]
        after = some[-1].name
    shown = found[: wish.max_entries]
    return answer("ListAllMyBucketsResult", [
        ("Owner", OWNER),
        ("Buckets", [
            ("Bucket", [("Name", it.name), ("CreationDate", iso(it.at)), ("BucketRegion", REGION)]) for it in shown
        ]),
        ("ContinuationToken", token(shown[-1].name) if shown and len(found) > len(shown) else None),
        ("Prefix", wish.prefix or None),
    ])


def objects(request: S3Request) -> Response:
    """Handle ListObjects and ListObjectsV2."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    is_second = _choice(query, "list-type", "1", "2") == "2"
    wish = parse_list_v2(query) if is_second else parse_list_v1(query)
    found = page(backend.after(rows.OBJECT, request.bucket), wish)
    name = namer(query.get("encoding-type", ""))
    has_owner = _choice(query, "fetch-owner", "false", "true") == "true" or not is_second
    fields = head(request, wish, found.is_truncated)
    if is_second:
        fields += [
            ("KeyCount", len(found.rows) + len(found.prefixes)),
            ("StartAfter", name(query.get("start-after", "")) or None),
            ("ContinuationToken", query.get("continuation-token")),
            ("NextContinuationToken", token(found.next_marker) if found.is_truncated else None),
        ]
    else:
        is_told = found.is_truncated and wish.delimiter
        fields += [("Marker", name(wish.marker)), ("NextMarker", name(found.next_marker) if is_told else None)]
    fields += [("Contents", _content(it, name(it.key), has_owner)) for it in found.rows]
    fields += common_prefixes(found.prefixes, name)
    return answer("ListBucketResult", fields)


def _choice(inputs: Mapping[str, str], name: str, *choices: str) -> str:
    """Return a parameter or header in lowercase, or "" if absent. Raises S3Error InvalidArgument unless in `choices`.
    """
    value = inputs.get(name, "").lower()
    if value and value not in map(str.lower, choices):
        raise S3Error("InvalidArgument", f"{name} must be {' or '.join(choices)}",
                      ArgumentName=name, ArgumentValue=inputs[name])
    return value


def head(request: S3Request, wish: ListRequest, is_truncated: bool) -> list[tuple[str, Any]]:
    """Return the leading XML elements that object and version listings share."""
    _choice(request.headers, OPTIONAL_ATTRIBUTES, "RestoreStatus")  # only archived objects would have one
    encoding = request.query.get("encoding-type", "")
    name = namer(encoding)
    return [
        ("Name", request.bucket), ("Prefix", name(wish.prefix)), ("Delimiter", name(wish.delimiter) or None),
        ("MaxKeys", wish.max_entries), ("EncodingType", encoding or None), ("IsTruncated", is_truncated),
    ]


def common_prefixes(prefixes: Sequence[str], name: Any) -> list[tuple[str, Any]]:
    """Return the CommonPrefixes elements that end a listing."""
    return [("CommonPrefixes", [("Prefix", name(prefix))]) for prefix in prefixes]


def _content(it: Object, key: str, has_owner: bool) -> RawXml:
    # A page has up to 1000 of these. Building them from name/value pairs would dominate the request's time.
    return RawXml(
        f"<Contents><Key>{text(key)}</Key><LastModified>{iso(it.at)}</LastModified>"
        f'<ETag>"{text(it.etag)}"</ETag><Size>{it.length}</Size>{checksum_fields(it)}'
        f"{_OWNER if has_owner else ''}<StorageClass>{text(it.storage_class)}</StorageClass></Contents>"
    )


def checksum_fields(it: Object) -> RawXml:
    """Return the ChecksumAlgorithm and ChecksumType elements if the object has a checksum."""
    return _checksum_fields(it.sums.get("type", FULL_OBJECT), *it.sums)


@functools.lru_cache
def _checksum_fields(kind: str, *names: str) -> RawXml:
    name = algorithm_of(dict.fromkeys(names, ""))
    return RawXml(name and f"<ChecksumAlgorithm>{name}</ChecksumAlgorithm><ChecksumType>{text(kind)}</ChecksumType>")
