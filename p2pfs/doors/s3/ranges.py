"""The bytes of an object that a read selects, by `Range` or by `partNumber`."""

from __future__ import annotations

from werkzeug.http import parse_range_header

from p2pfs.doors.s3.asking import Asked
from p2pfs.doors.s3.refusals import S3Error
from p2pfs.doors.s3.rows import Object


def select_range(asked: Asked, found: Object, headers: dict[str, str]) -> tuple[int, int, int]:
    """First byte, the one after the last, and the status."""
    if "partNumber" in asked.query:
        return _part(asked.query["partNumber"], found, headers)
    wanted = parse_range_header(asked.headers.get("range"))
    if wanted is None or len(wanted.ranges) != 1 or wanted.units != "bytes":
        return 0, found.length, 200
    part = wanted.range_for_length(found.length)
    if part is None:
        raise S3Error("InvalidRange", headers={"Content-Range": f"bytes */{found.length}"},
                      ActualObjectSize=str(found.length), RangeRequested=asked.headers["range"])
    headers["Content-Range"] = f"bytes {part[0]}-{part[1] - 1}/{found.length}"
    return *part, 206


def _part(text: str, found: Object, headers: dict[str, str]) -> tuple[int, int, int]:
    sizes = found.part_sizes or [found.length]
    if not text.isdigit() or not 1 <= int(text) <= len(sizes):
        raise S3Error("InvalidPartNumber")
    start = sum(sizes[: int(text) - 1])
    stop = start + sizes[int(text) - 1]
    if found.part_sizes:
        headers["x-amz-mp-parts-count"] = str(len(sizes))
    if not found.length:
        return 0, 0, 200
    headers["Content-Range"] = f"bytes {start}-{stop - 1}/{found.length}"
    return start, stop, 206
