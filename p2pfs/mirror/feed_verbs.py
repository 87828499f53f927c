"""The only verbs that a mirror may send to its source (docs/internals/PROTOCOL.md#mirrors)."""

import struct
from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.json_records import PRINTABLE, at_most, between
from p2pfs.ledger.rows import MAX_SEQ, Row
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb

PAGE_ROWS = 1000
PAGE_BYTES = 512 * 1024
MAX_LOOKUPS = 40
"""This many rows fit into a response, whatever their size."""
MAX_ONLY, MAX_ONLY_CHARS = 10, 100
MAX_PULLED = 1024
FRAME = struct.Struct(">I")
"""Precedes each block in the response to PULL, with its length."""

Number = Annotated[int, between(0, MAX_SEQ)]
Cursor = tuple[Number, Annotated[int, between(-(2**63), 2**64)]]
"""A change's number, and the hash that began its Raft term. A restored source reuses the first, but not the second."""


class Coverage(NamedTuple):
    """What a mirror tells its source about the copy. See `MirroredBy`."""

    condition: Annotated[str, at_most(16), PRINTABLE]
    only: Annotated[tuple[Annotated[str, at_most(MAX_ONLY_CHARS), PRINTABLE], ...], at_most(MAX_ONLY)] = ()


class Follow(NamedTuple):
    """A request of a mirror."""

    do: Literal["head", "changes", "scan", "lookup", "report"]
    cursor: Cursor = (0, 0)
    keys: Annotated[tuple[Row, ...], at_most(MAX_LOOKUPS)] = ()
    """Rows without values: those to look up, or the one after which to scan."""
    lag_ms: Number = 0
    knows_notes: bool = False
    """A source of 0.10.0 sends pins without their notes unless this is set. Later ones ignore it."""
    knows_history: bool = False
    """A mirror of 0.10.0 refuses a pin that has one."""
    coverage: Coverage | None = None


class Page(NamedTuple):
    """The response to FOLLOW."""

    rows: tuple[Row, ...] = ()
    has_more: bool = False
    cursor: Cursor | None = None
    """For `changes`, None means that those after the given cursor are not known."""
    digests: tuple[int, ...] = ()
    """Of the catalog's partitions."""
    stamp: Number = 0
    """Later than every pin that the digests cover."""
    has_mirrors: bool = False


FOLLOW = Verb("FOLLOW", Follow, Page, Right.MIRROR, MAX_MESSAGE)
PULL = Streaming("PULL", bytes, bytes, NOTHING, Right.MIRROR, MAX_MESSAGE)
"""Takes a list of CIDs. Their blocks follow in order, so an error concerns the first that was not sent."""
