"""Encodes batches of small blocks, and lists of CIDs.

    blocks = *( CID SP length LF bytes )
"""

from collections.abc import Iterable

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.protocol import wire

MAX_BLOCKS_PER_BATCH = 128
"""Limit on the blocks in one body. With their headers they also must fit in the verb's limit."""
BATCH_BYTES = 512 * 1024
"""The size up to which senders fill a batch."""
MAX_HEADER_BYTES = 160
"""Limit on the size of a block's header line."""


def weight(size: int) -> int:
    """Return a block's cost against the `BATCH_BYTES` budget. Its minimum keeps a batch within `MAX_BLOCKS_PER_BATCH`
    blocks.
    """
    return max(BATCH_BYTES // MAX_BLOCKS_PER_BATCH, size + MAX_HEADER_BYTES)


def pack(blocks: Iterable[tuple[CID, bytes | memoryview]]) -> bytes:
    """Encode blocks as a message body."""
    pieces: list[bytes | memoryview] = []
    for cid, data in blocks:
        pieces += (b"%s %d\n" % (str(cid).encode("ascii"), len(data)), data)
    return b"".join(pieces)


def unpack(body: memoryview) -> list[tuple[CID, memoryview]]:
    """Return a body's small blocks as unverified views. Raises ProtocolError or a subclass."""
    blocks: list[tuple[CID, memoryview]] = []
    pos = 0
    while pos < len(body):
        header, line_end, _ = bytes(body[pos : pos + MAX_HEADER_BYTES]).partition(b"\n")
        word, _, length = header.partition(b" ")
        if not line_end or not length.isdigit() or len(length) > wire.MAX_LENGTH_DIGITS:
            raise errors.ProtocolError(f"{header[:80]!r} is not CID and length")
        if len(blocks) == MAX_BLOCKS_PER_BATCH:
            raise errors.TooBig(f"over {MAX_BLOCKS_PER_BATCH} blocks in one body")
        pos += len(header) + 1
        end = pos + int(length)
        if int(length) > wire.MAX_SMALL or end > len(body):
            raise errors.TooBig(f"a block of {int(length)} bytes in a body of {len(body)}, at most {wire.MAX_SMALL}")
        blocks.append((parse_cid(word), body[pos:end]))
        pos = end
    return blocks


def pack_cids(cids: Iterable[CID]) -> bytes:
    """Encode CIDs, one per line."""
    return "\n".join(map(str, cids)).encode("ascii")


def unpack_cids(body: bytes, limit: int) -> list[CID]:
    """Decode at most `limit` CIDs. Raises ProtocolError or a subclass."""
    words = body.split(b"\n")
    if len(words) > limit:
        raise errors.TooBig(f"{len(words)} CIDs, at most {limit}")
    return [parse_cid(word) for word in words]


def parse_cid(word: bytes) -> CID:
    """Parse a CID from a message body. Raises ProtocolError."""
    try:
        return CID.parse(word.decode("ascii"))
    except (errors.BadCid, UnicodeDecodeError):
        raise errors.ProtocolError(f"{word[:80]!r} is not a CID") from None
