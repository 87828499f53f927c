"""Encodes the arguments and responses of PLACE, STOW, TAKES and LOCATE.

    blocks     = CID ":" size *( "," CID ":" size )
    earlier    = "-" / CID *( "," CID )
    groups     = earlier *( "/" earlier )
    placed     = disk SP outcome
    stowed     = placed *( LF placed )    ; with an error, the disk is "-"
    locations  = *( [ disk *( SP disk ) ] LF )
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Sequence

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import MAX_DATA, MAX_PARITY
from p2pfs.protocol import block_batch, wire

MAX_LOCATED = 1024
"""Limit on the blocks of one LOCATE."""
MAX_PLACED = 16
"""Limit on the blocks of one STOW or TAKES."""
MAX_NAMED = 48
"""This many CIDs of any hash fit into the line of a STOW."""
LENGTH = struct.Struct(">I")
"""The response to TAKES has this for each block, 0 for one that is left out, and then the blocks."""
_SIZED = re.compile(r"([!-9;-~]+):([0-9]{1,7})")
_DISK = re.compile(rb"[!-~]{1,64}")


def format_earlier(cids: Iterable[CID]) -> str:
    """Encode the earlier blocks of a stripe."""
    return ",".join(map(str, cids)) or "-"


def parse_earlier(text: str) -> list[CID]:
    """Decode what `format_earlier` wrote. Raises ProtocolError or a subclass."""
    body = text.encode("utf-8", "replace").replace(b",", b"\n")
    return [] if text == "-" else _stored_cids(body, MAX_DATA + MAX_PARITY)


def _stored_cids(body: bytes, limit: int) -> list[CID]:
    cids = block_batch.unpack_cids(body, limit)
    if any(it.is_identity for it in cids):
        raise errors.ProtocolError("an identity CID names no stored block")
    return cids


def format_blocks(blocks: Iterable[tuple[CID, int]]) -> str:
    """Encode the CIDs and sizes of blocks."""
    return ",".join(f"{cid}:{size}" for cid, size in blocks)


def parse_blocks(text: str, length: int | None = None) -> list[tuple[CID, int]]:
    """Decode what `format_blocks` wrote, for a body of this length if given. Raises ProtocolError or a subclass."""
    words = text.split(",")
    found = [match for word in words if (match := _SIZED.fullmatch(word)) and int(match[2]) <= wire.MAX_BLOCK]
    if len(found) < len(words):
        raise errors.ProtocolError(f"{text[:80]!r} does not list blocks and their sizes")
    if length not in (None, sum(int(it[2]) for it in found)):
        raise errors.ProtocolError(f"{text[:80]!r} does not list blocks of {length} bytes in all")
    cids = _stored_cids("\n".join(it[1] for it in found).encode(), MAX_PLACED)
    return [(cid, int(it[2])) for cid, it in zip(cids, found, strict=True)]


def format_groups(groups: Iterable[Iterable[CID]]) -> str:
    """Encode the earlier blocks for each block of a STOW."""
    return "/".join(map(format_earlier, groups))


def parse_groups(text: str, count: int) -> list[list[CID]]:
    """Decode what `format_groups` wrote for this many blocks. Raises ProtocolError or a subclass."""
    if len(groups := text.split("/")) != count:
        raise errors.ProtocolError(f"got {len(groups)} lists of earlier blocks for {count} blocks")
    return list(map(parse_earlier, groups))


def parse_lengths(header: bytes, limits: Sequence[int], total: int) -> list[int]:
    """Decode the start of a response to TAKES, whose blocks have `total` bytes. Raises ProtocolError."""
    lengths = [it for (it,) in LENGTH.iter_unpack(header)] if len(header) == LENGTH.size * len(limits) else None
    if lengths is None or sum(lengths) != total or any(map(int.__gt__, lengths, limits)):
        raise errors.ProtocolError("the response to TAKES has other lengths than were asked for")
    return lengths


def format_placed(disk: str, token: int | None) -> bytes:
    """Encode the response to PLACE."""
    return b"%s %s" % (disk.encode("ascii"), block_batch.format_outcome(token))


def format_stowed(outcomes: Iterable[tuple[str, int | None] | errors.P2pfsError]) -> bytes:
    """Encode the response to STOW."""
    return b"\n".join(
        b"- " + block_batch.format_outcome(it) if isinstance(it, errors.P2pfsError) else format_placed(*it)
        for it in outcomes
    )


def parse_stowed(body: bytes, count: int) -> list[tuple[str, int | None] | errors.P2pfsError]:
    """Decode what `format_stowed` wrote for this many blocks. Raises ProtocolError."""
    if len(lines := [it.partition(b" ") for it in body.split(b"\n")]) != count:
        raise errors.ProtocolError(f"got {len(lines)} result lines for {count} blocks")
    outcomes = [(_disk(disk), block_batch.parse_outcome(rest)) for disk, _, rest in lines]
    return [it if isinstance(it, errors.P2pfsError) else (disk, it) for disk, it in outcomes]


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
