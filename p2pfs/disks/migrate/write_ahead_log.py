"""Reads the write-ahead log that a crash of version 0.8 or older may have left. Nothing writes one any more."""

import os
import struct
from collections.abc import Iterator

from p2pfs.disks import layout
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, Multihash, matches

MAX_BYTES = 16 * 1024 * 1024
_HEADER = struct.Struct(">BI")
"""The record header: the lengths of the multihash and the data that follow it."""
Block = tuple[Multihash, memoryview]


def logs(root: str) -> list[str]:
    """Return the paths of the logs in a data directory or on a disk. Raises OSError."""
    folder = os.path.join(root, layout.WAL)
    try:
        return [os.path.join(folder, name) for name in sorted(os.listdir(folder)) if name.isdigit()]
    except (FileNotFoundError, NotADirectoryError):
        return []


def replay(paths: list[str]) -> Iterator[Block]:
    """Yield the intact blocks of these logs. Raises OSError."""
    for path in paths:
        with open(path, "rb") as file:
            yield from records(memoryview(file.read()))


def records(view: memoryview) -> Iterator[Block]:
    """Yield records up to the first incomplete one, where a power loss may have left zeros or garbage."""
    offset = 0
    while offset + _HEADER.size <= len(view):
        hash_bytes, data_bytes = _HEADER.unpack_from(view, offset)
        offset += _HEADER.size
        block, data = bytes(view[offset : offset + hash_bytes]), view[
            offset + hash_bytes : offset + hash_bytes + data_bytes
        ]
        offset += hash_bytes + data_bytes
        if offset > len(view) or not block or block[0] not in DIGEST_SIZES or not matches(block, data):
            return
        yield block, data
