"""Declares the verbs with which members find, store and read blocks.

They stand below `cluster/`, which sends them. `content/block_server.py` serves them.

    listing   = listed *( LF listed )
    listed    = CID SP size [ SP earlier ]
    earlier   = "-" / CID *( "," CID )
    outcomes  = disk SP outcome *( LF disk SP outcome )    ; the disk is "-" for a replica or an error
    outcome   = "old" / "new" SP token / "ERR" SP TOKEN SP text
    locations = *( [ disk *( SP disk ) ] LF )
    tokens    = CID SP token *( LF CID SP token )
"""

import re
import struct
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal, NamedTuple, get_args

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import MAX_DATA, MAX_PARITY
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import MODE, NumberWord, one_of
from p2pfs.protocol.block_batch import MAX_BLOCKS_PER_BATCH, MAX_HEADER_BYTES, pack_cids, parse_cid, unpack_cids
from p2pfs.protocol.rights import MEMBER
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_MESSAGE, MAX_RUN, Verb

MAX_HAVE_CIDS = 4096
MAX_LOCATED = 1024
"""Limit on the blocks of one LOCATE."""
MAX_TOKENS = 4096
"""Limit on the lines of a DISCARD."""
MAX_RUN_BLOCKS = 16
"""Limit on the blocks of a run, each of which gets a place in the buffers that allows direct I/O."""
MAX_LISTING_BYTES = 32 * 1024
MAX_LISTED_CIDS = MAX_LISTING_BYTES // MAX_HEADER_BYTES
"""This many CIDs of any hash fit into a listing, with their sizes."""
LENGTH = struct.Struct(">I")
"""The response to GETBLOCKS has this for each block, 0 for one that is left out, and then the blocks."""
NO_DISK = "-"
_MAX_ERROR_CHARS = 300
_DISK = re.compile(rb"[!-~]{1,64}")


# --- storing and reading -------------------------------------------------------------------------------

class Listed(NamedTuple):
    """A block that follows, or that is wanted if it has at most this size."""

    cid: CID
    size: int
    earlier: Sequence[CID] | None = None
    """For a block of a stripe, the earlier ones of that stripe on the same member. None for a replica."""


class Listing(list[Listed]):
    """The blocks of a request."""

    def to_body(self) -> bytes:
        """Encode it."""
        return "\n".join(
            f"{cid} {size}" if earlier is None else f"{cid} {size} {format_earlier(earlier)}"
            for cid, size, earlier in self
        ).encode("ascii")

    @classmethod
    def from_body(cls, body: bytes) -> Listing:
        """Decode it. Raises ProtocolError or a subclass."""
        if len(lines := body.split(b"\n")) > MAX_BLOCKS_PER_BATCH:
            raise errors.TooBig(f"over {MAX_BLOCKS_PER_BATCH} blocks in one request")
        return cls(_parse_listed(*line.split(b" ", 2)) for line in lines)


def _parse_listed(cid: bytes, size: bytes = b"", earlier: bytes | None = None) -> Listed:
    """Decode the words about one block. Raises ProtocolError or a subclass."""
    if not size.isdigit() or len(size) > wire.MAX_LENGTH_DIGITS:
        raise errors.ProtocolError(f"{size[:40]!r} is not the size of a block")
    if int(size) > MAX_BLOCK:
        raise errors.TooBig(f"a block of {int(size)} bytes, at most {MAX_BLOCK}")
    return Listed(parse_cid(cid), int(size), None if earlier is None else parse_earlier(earlier))


def format_earlier(cids: Iterable[CID]) -> str:
    """Encode the earlier blocks of a stripe."""
    return ",".join(map(str, cids)) or "-"


def parse_earlier(word: bytes) -> list[CID]:
    """Decode what `format_earlier` wrote. Raises ProtocolError or a subclass."""
    return [] if word == b"-" else unpack_cids(word.replace(b",", b"\n"), MAX_DATA + MAX_PARITY)


class BlocksFollow(NamedTuple):
    """The body is a `Listing` of this length, and then its blocks: either replicas, or blocks of stripes."""

    listing_bytes: NumberWord


PutOutcome = tuple[str, int | None] | errors.P2pfsError
"""The disk that has a block and its age token, which is None unless the block is new. Or why it was not stored."""


class PutOutcomes(list[PutOutcome]):
    """What became of each block."""

    def to_body(self) -> bytes:
        """Encode it. Long errors are truncated."""
        return "\n".join(map(_format_outcome, self)).encode("ascii")

    @classmethod
    def from_body(cls, body: bytes) -> PutOutcomes:
        """Decode it. Raises ProtocolError."""
        if len(lines := body.split(b"\n")) > MAX_BLOCKS_PER_BATCH:
            raise errors.TooBig(f"over {MAX_BLOCKS_PER_BATCH} result lines")
        return cls(map(_parse_outcome, lines))


def _format_outcome(outcome: PutOutcome) -> str:
    if isinstance(outcome, errors.P2pfsError):
        return f"{NO_DISK} ERR {outcome.token} {wire.encode_message(str(outcome)[:_MAX_ERROR_CHARS])}"
    disk, token = outcome
    return f"{disk} old" if token is None else f"{disk} new {token}"


def _parse_outcome(line: bytes) -> PutOutcome:
    disk, _, outcome = line.partition(b" ")
    word, _, rest = outcome.partition(b" ")
    if outcome == b"old":
        return _disk(disk), None
    if word == b"new" and _is_token(rest):
        return _disk(disk), int(rest)
    if word == b"ERR" and rest:
        try:
            wire.parse_reply(outcome)
        except errors.P2pfsError as error:
            return error
    raise errors.ProtocolError(f"{line[:40]!r} is not a valid block result")


def _is_token(word: bytes) -> bool:
    return word.isdigit() and len(word) <= 20


def _disk(word: bytes) -> str:
    if not _DISK.fullmatch(word):
        raise errors.ProtocolError(f"{word[:80]!r} is not the id of a disk")
    return word.decode("ascii")


PUTBLOCKS = Verb("PUTBLOCKS", BlocksFollow, PutOutcomes, MEMBER, MAX_LISTING_BYTES + MAX_RUN)
"""Verify these blocks, and store them durably with one sync."""

ReadMode = Literal["run", "small", "search", "verify"]
"""How a member reads its disks. The caller hashes the blocks in any case.

`run` reads those that it finds at the first attempt. `small` verifies small blocks, as many as fit into a message.
`search` looks for one block on all disks, and says why it fails. `verify` also hashes it, and quarantines a bad copy.
"""
_READ_MODE = one_of(*get_args(ReadMode))


class Wanted(NamedTuple):
    """The blocks to send."""

    mode: Annotated[ReadMode, _READ_MODE]
    body: Listing


GETBLOCKS = Verb("GETBLOCKS", Wanted, bytes, MEMBER, MAX_LISTING_BYTES)
"""Return the `LENGTH` of each of these blocks, and their content, which the caller reads into its buffers."""


def parse_lengths(header: bytes, limits: Sequence[int], total: int) -> list[int]:
    """Decode the start of a response to GETBLOCKS, whose blocks have `total` bytes. Raises ProtocolError."""
    lengths = [it for (it,) in LENGTH.iter_unpack(header)] if len(header) == LENGTH.size * len(limits) else None
    if lengths is None or sum(lengths) != total or any(map(int.__gt__, lengths, limits)):
        raise errors.ProtocolError("the blocks in the response have other lengths than were asked for")
    return lengths


# --- finding and discarding ----------------------------------------------------------------------------

class Cids(list[CID]):
    """The blocks in question."""

    def to_body(self) -> bytes:
        """Encode it."""
        return pack_cids(self)

    @classmethod
    def from_body(cls, body: bytes) -> Cids:
        """Decode it. Raises ProtocolError or a subclass."""
        return cls(unpack_cids(body, MAX_HAVE_CIDS) if body else ())


class Question(NamedTuple):
    """Which blocks to look for, and how."""

    mode: Annotated[str, MODE]
    body: Cids


HAVE = Verb("HAVE", Question, bytes, MEMBER, MAX_MESSAGE, weight=1 / 3)
"""Return a digit for each block: whether it is here or, in the mode `count`, on how many disks."""
LOCATE = Verb("LOCATE", Question, bytes, MEMBER, MAX_MESSAGE, weight=1 / 3)
"""Return the locations of each block or, in the mode `cuts`, a block of a stripe map with those that are cut leaves."""
BEHIND = Verb("BEHIND", Cids, Cids, MEMBER, MAX_LISTING_BYTES)
"""Return, of the small blocks of a pack in their order, the aligned window that has the successor of this one block."""


def format_locations(locations: Iterable[Sequence[str]]) -> bytes:
    """Encode the disks of each block."""
    return "".join(f"{' '.join(disks)}\n" for disks in locations).encode("ascii")


def parse_locations(body: bytes, count: int) -> list[list[str]]:
    """Decode the disks of exactly `count` blocks. Raises ProtocolError."""
    *lines, rest = body.split(b"\n")
    if len(lines) != count or rest:
        raise errors.ProtocolError(f"got {len(lines)} lines of locations for {count} blocks")
    return [[*map(_disk, line.split())] for line in lines]


class Tokens(list[tuple[CID, int]]):
    """Blocks, each with the age token that it got when it was stored."""

    def to_body(self) -> bytes:
        """Encode it."""
        return "\n".join(f"{cid} {token}" for cid, token in self).encode("ascii")

    @classmethod
    def from_body(cls, body: bytes) -> Tokens:
        """Decode it. Raises ProtocolError or a subclass."""
        if len(rows := body.split(b"\n")) > MAX_TOKENS:
            raise errors.TooBig(f"{len(rows)} blocks to discard, at most {MAX_TOKENS}")
        tokens = cls()
        for row in rows:
            cid, _, token = row.partition(b" ")
            if not _is_token(token):
                raise errors.ProtocolError(f"{row[:80]!r} is not CID and TOKEN")
            tokens.append((parse_cid(cid), int(token)))
        return tokens


DISCARD = Verb("DISCARD", Tokens, int, MEMBER, MAX_MESSAGE, weight=1.0)
"""Delete the blocks of a failed store, unless they were requested since, and return their number."""
