"""Builds responses with the bytes of a file or block, either whole or as byte ranges."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Iterator
from functools import partial

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.gateway.http.conditional import ByteRange, Validators, range_header
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody, Read
from p2pfs.gateway.ipfs import file_names, ranges


def respond(request: Request, read: Read, size: int, content_type: str | Callable[[], str], etag: str) -> Response:
    """Respond with the bytes from `read`, or with the requested ranges of them.

    A callable `content_type` sniffs the start of the file. If no range touches the start, no Content-Type is sent.
    """
    # Ranges are defined for GET alone (RFC 9110, 14.2).
    header = range_header(request.headers, Validators(etag)) if request.method == "GET" else None
    try:
        spans = None if header is None else ranges.parse(header, size)
    except errors.UsageError as error:
        error_reply = Response(f"{error}\n", 416, content_type="text/plain; charset=utf-8")
        error_reply.headers["Content-Range"] = f"bytes */{size}"
        return error_reply
    if not isinstance(content_type, str):
        content_type = content_type() if spans is None else _type_of_ranges(content_type, spans)
    if spans is None:
        response = _single_part(read, ByteRange(0, size), 200, content_type)
    elif len(spans) == 1:
        response = _single_part(read, spans[0], 206, content_type)
        response.headers["Content-Range"] = spans[0].content_range(size)
    else:
        response = _multipart(read, spans, size, content_type)
    response.headers["Accept-Ranges"] = "bytes"
    return response


def _type_of_ranges(sniff: Callable[[], str], spans: list[ByteRange]) -> str:
    if min(spans).start < file_names.SNIFF_BYTES:
        with contextlib.suppress(errors.P2pfsError):  # the unreadable block may be outside the ranges
            return sniff()
    return ""


def _single_part(read: Read, span: ByteRange, status: int, content_type: str) -> Response:
    length = span.stop - span.start
    response = Response(
        RangeBody(read, span.start, length), status, content_type=content_type, direct_passthrough=True
    )
    response.content_length = length
    if not content_type:
        del response.headers["Content-Type"]
    return response


def _multipart(read: Read, spans: list[ByteRange], size: int, content_type: str) -> Response:
    """Build a multipart/byteranges response (RFC 9110, 14.6)."""
    boundary = secrets.token_hex(16)
    common = f"\r\n--{boundary}\r\n" + (f"Content-Type: {content_type}\r\n" if content_type else "")
    heads = [f"{common}Content-Range: {span.content_range(size)}\r\n\r\n".encode() for span in spans]
    trailer = f"\r\n--{boundary}--\r\n".encode()

    def pieces() -> Iterator[PieceFactory | RangeBody]:
        for head, (start, stop) in zip(heads, spans, strict=True):
            yield partial(bytes, head)
            yield RangeBody(read, start, stop - start)
        yield partial(bytes, trailer)

    response = Response(CompositeBody(pieces(), is_chunked=False), 206, direct_passthrough=True)
    response.content_type = f"multipart/byteranges; boundary={boundary}"
    response.content_length = sum(map(len, heads)) + sum(stop - start for start, stop in spans) + len(trailer)
    return response
