"""Stores a checksum as the last field of a one-line JSON object. Readers that do not know the field ignore it."""

import json
from typing import Any

import xxhash

_FIELD = b',"xxh3":"'


def add_checksum(line: bytes) -> bytes:
    """Add the checksum field to `line`, a JSON object with at least one field and no trailing newline."""
    return b'%s%s%016x"}' % (line[:-1], _FIELD, xxhash.xxh3_64_intdigest(line))


def has_valid_checksum(line: bytes) -> bool:
    """Return whether `line` is exactly what `add_checksum` returned, ignoring a trailing newline."""
    return add_checksum(line.rpartition(_FIELD)[0] + b"}") == line.rstrip()


def parse_checked(line: bytes) -> Any:
    """Verify and parse a line of JSON. Raises ValueError, RecursionError.

    A line without a checksum is accepted, because an older version or a person may have written it.
    """
    if _FIELD in line and not has_valid_checksum(line):
        raise ValueError("its checksum does not match")
    return json.loads(line)
