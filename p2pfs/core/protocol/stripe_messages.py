"""Encodes the arguments and responses of PLACE, PLACES and LOCATE.

    blocks     = CID ":" size *( "," CID ":" size )
    earlier    = "-" / CID *( "," CID )
    placed     = disk SP outcome
    locations  = *( [ disk *( SP disk ) ] LF )
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import block_batch
from p2pfs.core.redundancy import MAX_DATA, MAX_PARITY

MAX_LOCATED = 1024
"""Limit on the blocks of one LOCATE."""
MAX_PLACED = 16
"""Limit on the blocks of one PLACES."""
_SIZED = re.compile(r"([!-9;-~]+):([0-9]{1,7})")
_DISK = re.compile(rb"[!-~]{1,64}")


def format_earlier(cids: Iterable[CID]) -> str:
    """Encode the earlier blocks of a stripe."""
    return ",".join(map(str, cids)) or "-"


def parse_earlier(text: str) -> list[CID]:
    """Decode what `format_earlier` wrote. Raises ProtocolError or a subclass."""
    body = text.encode("utf-8", "replace").replace(b",", b"\n")
    return [] if text == "-" else block_batch.unpack_cids(body, MAX_DATA + MAX_PARITY)


def format_blocks(blocks: Iterable[tuple[CID, int]]) -> str:
    """Encode the CIDs and sizes of the blocks in the body of PLACES."""
    return ",".join(f"{cid}:{size}" for cid, size in blocks)


def parse_blocks(text: str, length: int) -> list[tuple[CID, int]]:
    """Decode what `format_blocks` wrote for a body of this length. Raises ProtocolError or a subclass."""
    words = text.split(",")
    found = [match for word in words if (match := _SIZED.fullmatch(word))]
    if len(found) < len(words) or sum(int(it[2]) for it in found) != length:
        raise errors.ProtocolError(f"{text[:80]!r} does not list blocks of {length} bytes in all")
    cids = block_batch.unpack_cids("\n".join(it[1] for it in found).encode(), MAX_PLACED)
    return [(cid, int(it[2])) for cid, it in zip(cids, found, strict=True)]


def format_placed(disk: str, token: int | None) -> bytes:
    """Encode the response to PLACE."""
    return b"%s %s" % (disk.encode("ascii"), block_batch.format_outcome(token))


def parse_placed(body: bytes) -> tuple[str, int | None]:
    """Decode what `format_placed` wrote. Raises ProtocolError."""
    disk, _, rest = body.partition(b" ")
    outcome = block_batch.parse_outcome(rest)
    if isinstance(outcome, errors.P2pfsError):
        raise errors.ProtocolError("the response to PLACE has both a disk and an error")
    return _disk(disk), outcome


def format_locations(locations: Iterable[Sequence[str]]) -> bytes:
    """Encode the response to LOCATE."""
    return "".join(f"{' '.join(disks)}\n" for disks in locations).encode("ascii")


def parse_locations(body: bytes, count: int) -> list[list[str]]:
    """Decode the disks of exactly `count` blocks. Raises ProtocolError."""
    *lines, rest = body.split(b"\n")
    if len(lines) != count or rest:
        raise errors.ProtocolError(f"got {len(lines)} lines of locations for {count} blocks")
    return [[*map(_disk, line.split())] for line in lines]


def _disk(word: bytes) -> str:
    if not _DISK.fullmatch(word):
        raise errors.ProtocolError(f"{word[:80]!r} is not the id of a disk")
    return word.decode("ascii")
