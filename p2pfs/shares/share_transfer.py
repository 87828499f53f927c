"""The response to `LINK?transfer`: a head, then a file's pieces, each after its digest (docs/internals/CLIENT.md).

The digests detect damage. They cannot expose a server that lies, because a link does not commit to its content.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import MAX_EXACT_INTEGER, at_most, between, encode
from p2pfs.protocol import wire

CONTENT_TYPE = "application/vnd.p2pfs.transfer"
PIECE_BYTES = 1 << 20
DIGEST_BYTES = 32
MAX_HEAD_BYTES = 8 << 20

Size = Annotated[int, between(0, MAX_EXACT_INTEGER)]
Seconds = Annotated[int, between(-MAX_EXACT_INTEGER, MAX_EXACT_INTEGER)]


class Entry(NamedTuple):
    """Something in a folder."""

    path: str
    """Relative to the folder, and as stored: it may have slashes, and need not be valid."""
    type: str
    """`file`, `folder` (whose path ends with a slash, and which has its own listing), `symlink` or `encrypted`."""
    size: Size = 0
    modified: Seconds | None = None


class Head(NamedTuple):
    """Describes a file, or is a page of a folder's listing."""

    name: str
    size: Size | None = None
    """None for a folder."""
    modified: Seconds | None = None
    version: str = ""
    """Changes with a file's content."""
    entries: tuple[Entry, ...] = ()
    next: Annotated[str, at_most(8192)] = ""
    """The `after` of the next page, if there is one."""
    is_private: bool = False
    """Whether other users could not read the file or folder when it was stored."""


def digest(offset: int, data: bytes) -> bytes:
    """Hash a piece with its position. The prefix is a salt: the plain SHA-256 of a leaf would be its CID."""
    state = hashlib.sha256(b"p2pfs share %d\n" % offset)
    state.update(data)
    return state.digest()


def spans(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each piece of a range."""
    return ((offset, min(PIECE_BYTES, stop - offset)) for offset in range(start, stop, PIECE_BYTES))


def encode_head(head: Head) -> bytes:
    """Encode the start of a response."""
    data = wire.dump_json(encode(head))
    return len(data).to_bytes(4) + digest(0, data) + data


def read_head(read: Callable[[int], bytes]) -> Head:
    """Read and verify the start of a response. Raises Corrupt."""
    length = int.from_bytes(read(4))
    if length > MAX_HEAD_BYTES:
        raise errors.Corrupt(f"the response begins with a head of {length} bytes; the limit is {MAX_HEAD_BYTES}")
    try:
        return wire.decode_body(Head, read_piece(read, 0, length))
    except errors.ProtocolError as error:
        raise errors.Corrupt(f"the response is invalid: {error}") from None


def read_piece(read: Callable[[int], bytes], offset: int, length: int) -> bytes:
    """Read and verify a piece. Raises Corrupt."""
    expected, data = read(DIGEST_BYTES), read(length)
    if digest(offset, data) != expected:
        raise errors.Corrupt("the data was damaged in transit")
    return data
