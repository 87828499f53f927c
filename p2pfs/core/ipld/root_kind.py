"""Finds a root's file type without decoding its links, which would dominate the time of long listings."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.core.ipld import unixfs, varint

_DATA = 0x0A
_KINDS = {
    unixfs.TYPE_RAW: "file", unixfs.TYPE_FILE: "file", unixfs.TYPE_DIRECTORY: "directory",
    unixfs.TYPE_SHARD: "directory", unixfs.TYPE_SYMLINK: "symlink",
}


def kind_of(block: bytes) -> str | None:
    """Return `file`, `directory` or `symlink` for a dag-pb block, or None for anything else."""
    pos = 0
    try:
        while pos < len(block):
            length, start = varint.decode_protobuf(block, pos + 1)
            if block[pos] == _DATA:
                return _KINDS.get(unixfs.decode(block[start : start + length]).type)
            pos = start + length
    except errors.Malformed:
        pass
    return None
