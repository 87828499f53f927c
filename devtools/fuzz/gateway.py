"""Fuzz targets for HTTP requests to the gateway."""

from datetime import UTC, datetime
from typing import NamedTuple

from p2pfs import errors
from p2pfs.gateway.api import route_types
from p2pfs.gateway.common import file_names, file_response
from p2pfs.gateway.files.entry_sources import decode_cursor
from p2pfs.gateway.http import conditional, proxies
from p2pfs.gateway.http.body import Body
from p2pfs.gateway.http.conditional import ByteRange
from p2pfs.gateway.http.parser import Head, RequestReader
from p2pfs.gateway.ipfs import headers
from p2pfs.gateway.ipfs.car_response import EntityBytes
from p2pfs.gateway.ipfs.headers import ContentPath
from p2pfs.net.pacing.receiving import Inflow
from p2pfs.s3_formats import cors_rules, lifecycle_rules

SIZE = 1000
"""The size of the file that ranges refer to."""


class Requests(NamedTuple):
    """The bytes received on a connection, and the requests parsed from them."""

    data: bytes
    read: list[tuple[Head, bytes]]


class _Socket:
    def __init__(self, data: bytes, max_recv: int) -> None:
        self._data = data
        self._offset, self._max_recv = 0, max_recv
        self._is_paused = False

    def settimeout(self, seconds: float) -> None:
        pass

    def fileno(self) -> int:
        return -1

    def sendall(self, data: bytes) -> None:
        pass

    def recv(self, size: int) -> bytes:
        begin = self._offset
        self._offset += min(size, self._max_recv)
        return self._data[begin : self._offset]

    def recv_into(self, view: memoryview) -> int:
        self._is_paused = not self._is_paused  # so that every read of a body is interrupted once
        if self._is_paused:
            raise BlockingIOError
        data = self.recv(len(view))
        view[: len(data)] = data
        return len(data)


class _Arrived(Inflow):
    """All input has arrived, so nothing is waited for."""

    def queued_bytes(self) -> int:
        return 0

    def wait(self, size: int, seconds: float) -> bool:
        return True


def parse_requests(data: bytes) -> Requests:
    """Parse requests until EOF or an error. Raises ProtocolError if the first one is malformed."""
    return Requests(data, _requests(data, len(data)))


def _requests(data: bytes, piece_bytes: int) -> list[tuple[Head, bytes]]:
    reader = RequestReader(_Socket(data, piece_bytes))  # type: ignore[arg-type]
    reader._inflow = _Arrived(reader._sock)
    read: list[tuple[Head, bytes]] = []
    try:
        while reader.wait(1.0):
            head = reader.read_head()
            read.append((head, Body(reader, head).read()))
    except (ValueError, ConnectionError) as error:
        if not read:
            raise errors.ProtocolError(str(error)) from None
    return read


def check_requests(parsed: Requests) -> None:
    """Check that the result does not depend on how the bytes are split into reads."""
    if len(parsed.data) <= 4096:
        assert _requests(parsed.data, 7) == parsed.read


def parse_api_body(data: bytes) -> object:
    """Parse the JSON body of an API request, and convert the CORS rules or the lifecycle rule in it."""
    if b"CORSRules" in data:
        return cors_rules.to_text(cors_rules.parse(data))
    return lifecycle_rules.with_rule([], route_types.parse_body(data, lifecycle_rules.LifecycleRule))


def parse_path(data: bytes) -> ContentPath:
    """Parse the part of a path after /ipfs/, already percent-decoded as by `RequestContext.words`."""
    return headers.parse_path(data.decode("utf-8", "surrogateescape").split("/"))


def check_path(parsed: ContentPath) -> None:
    """Check that no segment escapes its directory, and that the path and URI are escaped to ASCII."""
    assert not {"", ".", ".."}.intersection(parsed.names)
    assert not any("/" in name for name in parsed.names)
    assert parsed.uri.isascii() and parsed.path.isascii() and " " not in parsed.uri


def parse_range(data: bytes) -> list[ByteRange] | None:
    """The header `Range`."""
    return file_response.requested_ranges(data.decode("latin-1"), SIZE)


def check_range(parsed: list[ByteRange] | None) -> None:
    """Check that every range lies within the file."""
    assert parsed is None or (parsed and all(0 <= start < stop <= SIZE for start, stop in parsed))


def parse_entity_bytes(data: bytes) -> EntityBytes:
    """The parameter `entity-bytes`."""
    return EntityBytes.parse(data.decode("latin-1"))


def check_entity_bytes(parsed: EntityBytes) -> None:
    """Check that the range is empty or lies within the file."""
    start, stop = parsed.resolve(SIZE)
    assert start == stop or 0 <= start < stop <= SIZE


def parse_accept(data: bytes) -> headers.RequestedFormat:
    """Parse an `Accept` header."""
    return headers.negotiate({}, data.decode("latin-1"))


def check_name(data: bytes) -> None:
    """Check that any name can be put in a header and on a page, on one line."""
    name = data.decode("utf-8", "surrogateescape")
    header = file_names.disposition("inline", file_names.decode_filename(name))
    assert header.isascii() and header.isprintable() and header.count('"') == 2
    shown = file_names.display_name(name).replace("\u200d", "")
    assert shown.isprintable()
    file_names.type_by_name(name)
    file_names.type_by_content(data, is_complete=True)


def check_conditions(data: bytes) -> None:
    """No value of a conditional header raises."""
    text, current = data.decode("latin-1"), conditional.Validators("abc", datetime(2027, 1, 1, tzinfo=UTC))
    for name in ("if-match", "if-none-match", "if-modified-since", "if-unmodified-since"):
        assert conditional.failed_precondition({name: text}, current, is_read=True) in (None, name.title())
    conditional.range_header({"if-range": text}, current)


def check_forwarded(data: bytes) -> None:
    """A peer that is not trusted keeps its address, and the number of sources is bounded."""
    fields = dict.fromkeys(("x-forwarded-for", "x-forwarded-proto", "forwarded"), data.decode("latin-1"))
    trusted = proxies.Proxies(["10.0.0.0/8"])
    assert len(proxies.source_addresses(trusted.origin("10.0.0.1", fields))) == 1
    parsed = proxies.source_addresses(trusted.origin("192.0.2.1", fields))
    assert parsed[0] == "192.0.2.1" and len(parsed) <= 1 + 2 * proxies.MAX_HOPS


def parse_cursor(data: bytes) -> tuple[str, str]:
    """Parse the `after` of a folder's page."""
    return decode_cursor(data.decode("utf-8", "replace"))
