"""Handles GetObjectAttributes, which returns an object's ETag, checksum, parts, storage class and size as XML."""

from __future__ import annotations

from itertools import islice
from typing import Any

from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.object_headers import validator_headers
from p2pfs.gateway.buckets.sse_c import check_key, read_key
from p2pfs.gateway.s3.handlers.multipart import parse_count
from p2pfs.gateway.s3.object_responses import (
    requested_version,
    version_header,
)
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.checksums import elements, elements_with_type
from p2pfs.s3_formats.error_codes import invalid_argument

ATTRIBUTES_HEADER = "x-amz-object-attributes"
MAX_LISTED_PARTS = 1000


def attributes(request: S3Request) -> S3Response:
    """Return the attributes that the `x-amz-object-attributes` header selects."""
    sse.reject_on_read(request.headers)
    obj = requested_version(request)
    check_key(obj.encryption, read_key(request.headers))
    available: dict[str, Any] = {
        "ETag": obj.etag, "Checksum": elements_with_type(obj.sums) or None,
        "ObjectParts": _parts_elements(request, obj), "StorageClass": obj.storage_class, "ObjectSize": obj.length,
    }
    requested = {name.strip() for name in request.headers.get(ATTRIBUTES_HEADER, "").split(",")}
    if not requested <= available.keys():
        raise invalid_argument(ATTRIBUTES_HEADER, f"must name any of {', '.join(available)}")
    headers = {"Last-Modified": validator_headers(obj)["Last-Modified"], **version_header(obj)}
    return xml_response(
        "GetObjectAttributesResponse", [(name, available[name]) for name in available if name in requested], headers
    )


def _parts_elements(request: S3Request, obj: Object) -> list[tuple[str, Any]] | None:
    after, limit = (
        parse_count(request.headers.get(name) or str(default), name)
        for name, default in (("x-amz-part-number-marker", 0), ("x-amz-max-parts", MAX_LISTED_PARTS))
    )
    if not (sizes := obj.part_sizes):
        return None
    listed = list(islice(enumerate(sizes, 1), after, after + min(limit, MAX_LISTED_PARTS)))
    last = listed[-1][0] if listed else after
    return [
        ("PartsCount", len(sizes)), ("PartNumberMarker", after), ("NextPartNumberMarker", last),
        ("MaxParts", limit), ("IsTruncated", last < len(sizes)),
        *(("Part", [("PartNumber", number), ("Size", size), *elements(obj.part_checksums(number))])
          for number, size in listed),
    ]
