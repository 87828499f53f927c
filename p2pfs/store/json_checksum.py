"""A checksum as the last field of a JSON object on one line. Readers that do not know the field ignore it."""

from __future__ import annotations

import json
from typing import Any

import xxhash

_FIELD = b',"xxh3":"'


def add_checksum(line: bytes) -> bytes:
    """`line` is a JSON object with at least one field, without a line end."""
    return b'%s%s%016x"}' % (line[:-1], _FIELD, xxhash.xxh3_64_intdigest(line))


def has_valid_checksum(line: bytes) -> bool:
    """Is it exactly what `add_checksum` returned, apart from a line end?"""
    return add_checksum(line.rpartition(_FIELD)[0] + b"}") == line.rstrip()


def parse_checked(line: bytes) -> Any:
    """The JSON value of a line. Raises ValueError, RecursionError.

    A line without a checksum is accepted: an older version wrote it, or a person.
    """
    if _FIELD in line and not has_valid_checksum(line):
        raise ValueError("its checksum does not match")
    return json.loads(line)
