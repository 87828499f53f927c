"""Selects the bytes of an object that a read returns, by `Range` or by `partNumber`."""

from __future__ import annotations

import re

from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.buckets.object_headers import validators
from p2pfs.gateway.http.conditional import ByteRange, Unsatisfiable, single_range
from p2pfs.gateway.s3.request import S3Request
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import MAX_PARTS


def select_range(request: S3Request, obj: Object, headers: dict[str, str]) -> tuple[int, int, int]:
    """Return start, exclusive end and status, and add the range's response headers. Raises S3Error.

    Unlike in RFC 9110, ranges also apply to HEAD.
    """
    if "partNumber" in request.query:
        if "range" in request.headers:
            raise S3Error("InvalidRequest", "Cannot specify both Range header and partNumber query parameter")
        part: ByteRange | None = _part_range(request.query["partNumber"], obj)
        if obj.part_sizes:
            headers["x-amz-mp-parts-count"] = str(len(obj.part_sizes))
    elif "range" not in request.headers:
        part = None
    else:
        try:
            part = single_range(request.headers, validators(obj), obj.length)
        except Unsatisfiable:
            raise S3Error("InvalidRange", headers={"Content-Range": f"bytes */{obj.length}"},
                          ActualObjectSize=str(obj.length), RangeRequested=request.headers["range"]) from None
    if part is None:
        return 0, obj.length, 200
    if part.start == part.stop:  # Content-Range cannot express an empty part
        return *part, 200
    headers["Content-Range"] = part.content_range(obj.length)
    return *part, 206


def _part_range(text: str, obj: Object) -> ByteRange:
    if not re.fullmatch("[0-9]{1,20}", text) or not 1 <= int(text) <= MAX_PARTS:
        raise S3Error("InvalidArgument", f"partNumber must be a whole number from 1 to {MAX_PARTS}",
                      ArgumentName="partNumber")
    number, sizes = int(text), obj.part_sizes or [obj.length]
    if number > len(sizes):
        raise S3Error("InvalidPartNumber")
    start = sum(sizes[: number - 1])
    return ByteRange(start, start + sizes[number - 1])
