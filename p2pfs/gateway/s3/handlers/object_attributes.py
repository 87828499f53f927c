"""Handles GetObjectAttributes, which returns an object's ETag, checksum, parts, storage class and size as XML."""

from __future__ import annotations

from itertools import islice
from typing import Any

from p2pfs.gateway.s3.backend import named_version
from p2pfs.gateway.s3.checksums import elements, elements_with_type
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.multipart import whole
from p2pfs.gateway.s3.handlers.objects import answer, require_content, version_header
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.sse_c import check_key, read_key

HEADER = "x-amz-object-attributes"
MAX_PARTS = 1000


def attributes(request: S3Request) -> Response:
    """Return the attributes that the `x-amz-object-attributes` header selects."""
    found = request.backend.object(request.bucket, request.key, named_version(request.query))
    require_content(request, found)
    check_key(found.seal, read_key(request.headers))
    known: dict[str, Any] = {
        "ETag": found.etag, "Checksum": elements_with_type(found.sums) or None, "ObjectParts": _parts(request, found),
        "StorageClass": found.storage_class, "ObjectSize": found.length,
    }
    wanted = {name.strip() for name in request.headers.get(HEADER, "").split(",")}
    if not wanted <= known.keys():
        raise S3Error("InvalidArgument", f"{HEADER} must name any of {', '.join(known)}", ArgumentName=HEADER)
    headers = {"Last-Modified": found.validators["Last-Modified"], **version_header(found)}
    return answer("GetObjectAttributesResponse", [(name, known[name]) for name in known if name in wanted], headers)


def _parts(request: S3Request, found: Object) -> list[tuple[str, Any]] | None:
    after, most = (
        whole(request.headers.get(name) or str(default), name)
        for name, default in (("x-amz-part-number-marker", 0), ("x-amz-max-parts", MAX_PARTS))
    )
    if not (sizes := found.part_sizes):
        return None
    shown = list(islice(enumerate(sizes, 1), after, after + min(most, MAX_PARTS)))
    last = shown[-1][0] if shown else after
    return [
        ("PartsCount", len(sizes)), ("PartNumberMarker", after), ("NextPartNumberMarker", last),
        ("MaxParts", most), ("IsTruncated", last < len(sizes)),
        *(("Part", [("PartNumber", number), ("Size", size), *elements(found.sums_of_part(number))])
          for number, size in shown),
    ]
