"""Builds responses with the bytes of a file or block, either whole or as byte ranges."""

import contextlib
import re
import secrets
from collections.abc import Callable, Iterator
from functools import partial

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.gateway.common import file_names
from p2pfs.gateway.http.conditional import ByteRange, Validators, parse_ranges, range_header
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody, Read

MAX_RANGES = 64
"""The limit per request. Media players and archive readers ask for one range or a few."""
SANDBOX = "sandbox allow-scripts allow-forms allow-popups allow-downloads allow-modals"
"""Gives a stored page an opaque origin, so that it can neither read the dashboard nor act on the user's behalf."""
MEDIA_SANDBOX = "sandbox allow-same-origin allow-downloads"
"""A browser's player fetches the file again, which fails from an opaque origin. It needs no scripts, so none run."""
_MEDIA_TYPE = re.compile(r'(audio|video)/[\w.-]+( *; *[\w-]+=([\w.-]+|"[\w., -]*"))*', re.ASCII | re.IGNORECASE)
"""Uploaders choose the type. Browsers render any `+xml` as a page, and of a list they take the last type."""


def add_sandbox(response: Response) -> None:
    """Confine stored content, unless the response has a policy of its own."""
    if response.status_code == 304 or (response.status_code == 206 and not response.content_type):
        return  # without a type it is never a page, and its policy would replace the right one in the browser's cache
    is_media = _MEDIA_TYPE.fullmatch(response.content_type or "")
    response.headers.setdefault("Content-Security-Policy", MEDIA_SANDBOX if is_media else SANDBOX)


def requested_ranges(header: str, size: int) -> list[ByteRange] | None:
    """Return the requested ranges of a body of `size` bytes in header order, or None for the whole body.

    Raises UsageError if they are unsatisfiable or malformed. Ranges that add up to more than `size` are ignored, since
    they are costly and have no legitimate use.
    """
    if (count := header.count("-")) > MAX_RANGES and header.lower().startswith("bytes"):
        raise errors.UsageError(f"{count} ranges; the limit is {MAX_RANGES}")
    ranges = parse_ranges(header, size)
    return None if ranges is None or sum(stop - start for start, stop in ranges) > size else ranges


def respond(
    request: Request, read: Read, size: int, content_type: str | Callable[[], str], etag: str, encoding: str = ""
) -> Response:
    """Respond with the bytes from `read`, or with the requested ranges of them.

    A callable `content_type` sniffs the start of the file. If no range touches the start, no Content-Type is sent.
    `encoding` is the Content-Encoding that the bytes have.
    """
    # Ranges are defined for GET alone (RFC 9110, 14.2).
    header = range_header(request.headers, Validators(etag)) if request.method == "GET" else None
    try:
        spans = None if header is None else requested_ranges(header, size)
    except errors.UsageError as error:
        error_reply = Response(f"{error}\n", 416, content_type="text/plain; charset=utf-8")
        error_reply.headers["Content-Range"] = f"bytes */{size}"
        return error_reply
    if encoding and spans is not None and len(spans) > 1:
        spans = None  # clients would try to decode the multipart body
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
    if encoding:
        response.headers["Content-Encoding"] = encoding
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
