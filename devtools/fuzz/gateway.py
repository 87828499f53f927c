"""Fuzz targets for HTTP requests to the gateway."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from p2pfs import errors
from p2pfs.gateway.http import conditional, proxies
from p2pfs.gateway.http.parser import Body, Head, RequestReader
from p2pfs.gateway.ipfs import content_path, file_names, formats, ranges
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.ranges import EntityBytes, Stretch

SIZE = 1000
"""The size of the file that ranges refer to."""


class Requests(NamedTuple):
    """The bytes received on a connection, and the requests parsed from them."""

    data: bytes
    read: list[tuple[Head, bytes]]


class _Socket:
    def __init__(self, data: bytes, most: int) -> None:
        self._data = data
        self._at, self._most = 0, most

    def settimeout(self, seconds: float) -> None:
        pass

    def sendall(self, data: bytes) -> None:
        pass

    def recv(self, size: int) -> bytes:
        begin = self._at
        self._at += min(size, self._most)
        return self._data[begin : self._at]


def parse_requests(data: bytes) -> Requests:
    """Parse requests until EOF or an error. Raises ProtocolError if the first one is malformed."""
    return Requests(data, _requests(data, len(data)))


def _requests(data: bytes, piece_bytes: int) -> list[tuple[Head, bytes]]:
    incoming = RequestReader(_Socket(data, piece_bytes))  # type: ignore[arg-type]
    read: list[tuple[Head, bytes]] = []
    try:
        while incoming.wait(1.0):
            head = incoming.head()
            read.append((head, Body(incoming, head).read()))
    except (ValueError, ConnectionError) as error:
        if not read:
            raise errors.ProtocolError(str(error)) from None
    return read


def check_requests(found: Requests) -> None:
    """Check that the result does not depend on how the bytes are split into reads."""
    if len(found.data) <= 4096:
        assert _requests(found.data, 7) == found.read


def parse_path(data: bytes) -> ContentPath:
    """Parse the part of a path after /ipfs/, already percent-decoded as by `RequestContext.words`."""
    return content_path.parse(data.decode("utf-8", "surrogateescape").split("/"))


def check_path(found: ContentPath) -> None:
    """Check that no segment escapes its directory, and that the path and URI are escaped to ASCII."""
    assert not {"", ".", ".."}.intersection(found.names)
    assert not any("/" in name for name in found.names)
    assert found.uri.isascii() and found.path.isascii() and " " not in found.uri


def parse_range(data: bytes) -> list[Stretch] | None:
    """The header `Range`."""
    return ranges.parse(data.decode("latin-1"), SIZE)


def check_range(found: list[Stretch] | None) -> None:
    """Check that every range lies within the file."""
    assert found is None or (found and all(0 <= start < stop <= SIZE for start, stop in found))


def parse_entity_bytes(data: bytes) -> EntityBytes:
    """The parameter `entity-bytes`."""
    return EntityBytes.parse(data.decode("latin-1"))


def check_entity_bytes(found: EntityBytes) -> None:
    """Check that the range is empty or lies within the file."""
    start, stop = found.of(SIZE)
    assert start == stop or 0 <= start < stop <= SIZE


def parse_accept(data: bytes) -> formats.RequestedFormat:
    """Parse an `Accept` header."""
    return formats.choose({}, data.decode("latin-1"))


def check_name(data: bytes) -> None:
    """Check that any name can be put in a header and on a page, on one line."""
    name = data.decode("utf-8", "surrogateescape")
    header = file_names.disposition("inline", file_names.wished(name))
    assert header.isascii() and header.isprintable() and header.count('"') == 2
    shown = file_names.shown(name).replace("\u200d", "")
    assert shown.isprintable()
    file_names.type_by_name(name)
    file_names.type_by_content(data, is_all=True)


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
    assert len(proxies.sources(trusted.origin("10.0.0.1", fields))) == 1
    found = proxies.sources(trusted.origin("192.0.2.1", fields))
    assert found[0] == "192.0.2.1" and len(found) <= 1 + 2 * proxies.MAX_HOPS
