"""Encodes batches of small objects. Each item, a `BatchItem`, is a JSON value with optional bytes.

    parcels = JSON list of [value, length, or null without bytes] LF all the bytes
"""

import re
from collections.abc import Sequence
from typing import Any

from p2pfs import errors
from p2pfs.protocol import wire

MAX_ITEMS = 128
"""Limit on the items in one message."""
_LINE_END = re.compile(b"\n")
BatchItem = tuple[Any, bytes | memoryview | None]


def header(items: Sequence[BatchItem]) -> bytes:
    """Encode what precedes the bytes of the items."""
    return wire.dump_json([[value, None if data is None else len(data)] for value, data in items]) + b"\n"


def pack(items: Sequence[BatchItem]) -> bytes:
    """Encode items as a message body."""
    return b"".join((header(items), *(data for _, data in items if data is not None)))


def parse_header(line: bytes, following_bytes: int) -> list[tuple[Any, int | None]]:
    """Return the value and the length of each item. Raises ProtocolError or TooBig."""
    rows = wire.parse_json(line, list)
    if len(rows) > MAX_ITEMS:
        raise errors.TooBig(f"{len(rows)} objects in one message, at most {MAX_ITEMS}")
    for row in rows:
        if not isinstance(row, list) or len(row) != 2 or not (row[1] is None or (type(row[1]) is int and row[1] >= 0)):
            raise errors.ProtocolError("a batch item must be a value, and its content length or null")
    if (declared := sum(length or 0 for _, length in rows)) != following_bytes:
        raise errors.ProtocolError(f"the batch declares {declared} bytes, but the body has {following_bytes}")
    return list(map(tuple, rows))


def unpack(body: bytes | memoryview) -> list[tuple[Any, memoryview | None]]:
    """Decode a body into items whose bytes are views into it. Raises ProtocolError or TooBig."""
    pos = line_end.end() if (line_end := _LINE_END.search(body)) else 0
    items: list[tuple[Any, memoryview | None]] = []
    view = memoryview(body)
    for value, length in parse_header(bytes(body[:pos]), len(body) - pos):
        items.append((value, None if length is None else view[pos : pos + length]))
        pos += length or 0
    return items
