"""Encodes batches of small blocks (PUTS, GETS, READS, DISCARD) and the per-block results of PUTS.

    blocks    = *( CID SP length LF bytes )
    tokens    = CID SP token *( LF CID SP token )
    outcomes  = *( ( "old" / "new" SP token / "ERR" SP TOKEN SP text ) LF )
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.protocol import wire

MAX_BLOCKS_PER_BATCH = 128
"""Limit on the blocks in one body. With their headers they also must fit in the verb's limit."""
MAX_TOKENS = 4096
"""Limit on the lines of a DISCARD."""
BATCH_BYTES = 512 * 1024
"""The size up to which senders fill a batch."""
MAX_HEADER_BYTES = 160
"""Limit on the size of a block's header line."""
_MAX_ERROR_CHARS = 300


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


def unpack(body: memoryview, max_bytes: int = wire.MAX_SMALL) -> list[tuple[CID, memoryview]]:
    """Return a body's blocks, each of at most `max_bytes`, as unverified views. Raises ProtocolError or a subclass."""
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
        if int(length) > max_bytes or end > len(body):
            raise errors.TooBig(f"a block of {int(length)} bytes in a body of {len(body)}, at most {max_bytes}")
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


def pack_tokens(tokens: Iterable[tuple[CID, int]]) -> bytes:
    """Encode a DISCARD body: one CID and age token per line."""
    return "\n".join(f"{cid} {token}" for cid, token in tokens).encode("ascii")


def unpack_tokens(body: bytes) -> list[tuple[CID, int]]:
    """Decode a DISCARD body into CIDs and age tokens. Raises ProtocolError or a subclass."""
    rows = body.split(b"\n")
    if len(rows) > MAX_TOKENS:
        raise errors.TooBig(f"{len(rows)} blocks to discard, at most {MAX_TOKENS}")
    tokens: list[tuple[CID, int]] = []
    for row in rows:
        cid, _, token = row.partition(b" ")
        if not token.isdigit() or len(token) > 20:
            raise errors.ProtocolError(f"{row[:80]!r} is not CID and TOKEN")
        tokens.append((parse_cid(cid), int(token)))
    return tokens


def parse_cid(word: bytes) -> CID:
    """Parse a CID from a message body. Raises ProtocolError."""
    try:
        return CID.parse(word.decode("ascii"))
    except (errors.BadCid, UnicodeDecodeError):
        raise errors.ProtocolError(f"{word[:80]!r} is not a CID") from None


def format_outcome(outcome: int | errors.P2pfsError | None) -> bytes:
    """Encode a put's result: the age token of a new block, None for an existing one, or the error."""
    if outcome is None:
        return b"old"
    if isinstance(outcome, int):
        return b"new %d" % outcome
    return f"ERR {outcome.token} {wire.encode_message(str(outcome)[:_MAX_ERROR_CHARS])}".encode("ascii")


def parse_outcome(text: bytes) -> int | errors.P2pfsError | None:
    """Decode what `format_outcome` wrote. Raises ProtocolError for anything else."""
    word, _, rest = text.partition(b" ")
    if text == b"old":
        return None
    if word == b"new" and rest.isdigit() and len(rest) <= 20:
        return int(rest)
    if word == b"ERR" and rest:
        try:
            wire.parse_reply(text)
        except errors.P2pfsError as error:
            return error
    raise errors.ProtocolError(f"{text[:40]!r} is not a valid block result")


def format_outcomes(outcomes: Iterable[int | errors.P2pfsError | None]) -> bytes:
    """Encode results, one per line."""
    return b"\n".join(map(format_outcome, outcomes))


def parse_outcomes(body: bytes, count: int) -> list[int | errors.P2pfsError | None]:
    """Decode exactly `count` results. Raises ProtocolError."""
    lines = body.split(b"\n")
    if len(lines) != count:
        raise errors.ProtocolError(f"got {len(lines)} result lines for {count} blocks")
    return [parse_outcome(line) for line in lines]
