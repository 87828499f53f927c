"""The response to `LINK?transfer`: a head, then a file's pieces, each after its digest (docs/reference/CLIENT.md).

A batch asks for many files or listings at once, or for what a changed file needs. Its response has several heads.

The digests detect damage. They cannot expose a server that lies, because a link does not commit to its content.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.formats import delta
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import MAX_EXACT_INTEGER, at_most, between, decode, encode
from p2pfs.protocol import wire
from p2pfs.shares.share_links import MAX_PATH_CHARS

CONTENT_TYPE = "application/vnd.p2pfs.transfer"
PIECE_BYTES = 1 << 20
DIGEST_BYTES = 32
MAX_HEAD_BYTES = 8 << 20
MAX_BATCH_BYTES = 192 << 10
"""The limit of a request's body. It fits `delta.MAX_RANGES` of any size."""
MAX_WANTS = 1024
MAX_KNOWN = 4096
ASKED_TAG_CHARS = 16
"""A client sends only this much of a tag. With the rest, the server shows that it has the content too."""
MAX_DESCRIBED_RANGES = delta.WINDOW_BYTES // PIECE_BYTES

SAME, MISSING, LATER = "same", "missing", "later"
"""The client has it; the link does not open it; the response ends here, because it was enough work."""

Size = Annotated[int, between(0, MAX_EXACT_INTEGER)]
Cursor = Annotated[str, at_most(8192)]
Version = Annotated[str, at_most(64)]
Seconds = Annotated[int, between(-MAX_EXACT_INTEGER, MAX_EXACT_INTEGER)]


class Entry(NamedTuple):
    """Something in a folder."""

    path: str
    """Relative to the folder, and as stored: it may have slashes, and need not be valid."""
    type: str
    """`file`, `folder` (whose path ends with a slash, and which has its own listing), `symlink` or `encrypted`."""
    size: Size = 0
    modified: Seconds | None = None
    version: Version = ""
    """Changes with the content of a file or a stored directory. Only batches have it."""


class Head(NamedTuple):
    """Describes a file, or is a page of a folder's listing."""

    name: str
    size: Size | None = None
    """None for a folder."""
    modified: Seconds | None = None
    version: Version = ""
    """Changes with the content of a file or a stored directory."""
    entries: tuple[Entry, ...] = ()
    next: Cursor = ""
    """The `after` of the next page, if there is one."""
    is_private: bool = False
    """Whether other users could not read the file or folder when it was stored."""
    has_batches: bool = False
    """Whether the server takes batches. 0.9.0 does not."""
    status: str = ""
    """In a batch: SAME, MISSING or LATER, if no content follows."""
    tag: Version = ""
    """In a batch, the `page_tag` of a page, or the `content_tag` of a file that is the SAME."""


class Want(NamedTuple):
    """A file, or the pages of a folder from `after` on."""

    path: Annotated[str, at_most(MAX_PATH_CHARS + 1)]
    """One that is too long for a link is cut, and so is not found."""
    after: Cursor = ""
    have: Annotated[tuple[Version, ...], at_most(MAX_KNOWN)] = ()
    """The tags of contents or pages that need not be sent."""


class Batch(NamedTuple):
    """The body of a POST. It has one of `files`, `folders`, `chunks` and `ranges`."""

    files: Annotated[tuple[Want, ...], at_most(MAX_WANTS)] = ()
    folders: Annotated[tuple[Want, ...], at_most(MAX_WANTS)] = ()
    chunks: Annotated[tuple[delta.Range, ...], at_most(MAX_DESCRIBED_RANGES)] = ()
    """The ranges to describe, of the file that the URL names."""
    ranges: Annotated[tuple[delta.Range, ...], at_most(delta.MAX_RANGES)] = ()
    """Those to send."""


def parse_batch(body: bytes) -> Batch:
    """Raises UsageError."""
    if len(body) > MAX_BATCH_BYTES:
        raise errors.UsageError(f"a batch has at most {MAX_BATCH_BYTES} bytes")
    try:
        batch = decode(Batch, wire.parse_json(body, dict), strict=True)
    except errors.ProtocolError as error:
        raise errors.UsageError(f"the batch is invalid: {error}") from None
    ranges = batch.chunks + batch.ranges
    offsets = [offset for it in ranges for offset in it]
    if sum(map(bool, batch)) != 1 or offsets != sorted(offsets) or any(start == stop for start, stop in ranges):
        raise errors.UsageError("a batch asks for one kind of thing, and its ranges ascend")
    if ranges and offsets[-1] - offsets[0] > delta.WINDOW_BYTES:
        raise errors.UsageError(f"the ranges of a batch lie within {delta.WINDOW_BYTES} bytes")
    return batch


def encode_record(record: Batch | Want | Head) -> bytes:
    """Encode without the fields that have their defaults."""
    return wire.dump_json(encode(record, is_sparse=True))


def version_of(cid: CID | None) -> str:
    """Return a tag that hides the CID, which outlasts a credential wherever anonymous clients may read /ipfs/."""
    return hashlib.sha256(f"share {cid}".encode()).hexdigest()[:32]


def page_tag(page: Head) -> str:
    """Identify what a page lists. Its date is left out, since that may be the date of a whole version."""
    return digest(0, wire.dump_json([page.entries, page.next, page.is_private]))[:8].hex()


def content_tag(data: bytes) -> str:
    """Identify the content of a file of one piece."""
    return digest(0, data)[:16].hex()


def digest(offset: int, data: bytes) -> bytes:
    """Hash a piece with its position. The prefix is a salt: the plain SHA-256 of a leaf would be its CID."""
    state = hashlib.sha256(b"p2pfs share %d\n" % offset)
    state.update(data)
    return state.digest()


def spans(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each piece of a range."""
    return ((offset, min(PIECE_BYTES, stop - offset)) for offset in range(start, stop, PIECE_BYTES))


def frame(data: bytes) -> bytes:
    """Put the length and digest before bytes whose length the reader does not know."""
    return len(data).to_bytes(4) + digest(0, data) + data


def read_frame(read: Callable[[int], bytes], max_bytes: int = MAX_HEAD_BYTES) -> bytes:
    """Read and verify a frame. Raises Corrupt."""
    length = int.from_bytes(read(4))
    if length > max_bytes:
        raise errors.Corrupt(f"the response has a part of {length} bytes; the limit is {max_bytes}")
    return read_piece(read, 0, length)


def encode_head(head: Head) -> bytes:
    """Encode the start of a response, or of an answer in a batch."""
    return frame(encode_record(head))


def read_head(read: Callable[[int], bytes]) -> Head:
    """Read and verify a head. Raises Corrupt."""
    try:
        return wire.decode_body(Head, read_frame(read))
    except errors.ProtocolError as error:
        raise errors.Corrupt(f"the response is invalid: {error}") from None


def read_piece(read: Callable[[int], bytes], offset: int, length: int) -> bytes:
    """Read and verify a piece. Raises Corrupt."""
    expected, data = read(DIGEST_BYTES), read(length)
    if digest(offset, data) != expected:
        raise errors.Corrupt("the data was damaged in transit")
    return data
