"""The bodies of FOLLOW, with which a mirror reads a cluster, and of MIRRORS (docs/internals/PROTOCOL.md#mirrors)."""

from __future__ import annotations

import struct
from typing import Annotated, Any, Literal, NamedTuple

from p2pfs.formats.json_records import PRINTABLE, at_most, between
from p2pfs.ledger.rows import MAX_SEQ, Row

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
WireRow = Annotated[Any, Row.from_wire]


class Coverage(NamedTuple):
    """What a mirror tells its source about the copy. See `MirroredBy`."""

    condition: Annotated[str, at_most(16), PRINTABLE]
    only: Annotated[tuple[Annotated[str, at_most(MAX_ONLY_CHARS), PRINTABLE], ...], at_most(MAX_ONLY)] = ()


class Follow(NamedTuple):
    """A request of a mirror."""

    do: Literal["head", "changes", "scan", "lookup", "report"]
    cursor: Cursor = (0, 0)
    keys: Annotated[tuple[WireRow, ...], at_most(MAX_LOOKUPS)] = ()
    """Rows without values: those to look up, or the one after which to scan."""
    lag_ms: Number = 0
    knows_notes: bool = False
    """An older mirror rejects a pin that has notes."""
    coverage: Coverage | None = None


class Page(NamedTuple):
    """The response to FOLLOW."""

    rows: tuple[WireRow, ...] = ()
    has_more: bool = False
    cursor: Cursor | None = None
    """For `changes`, None means that those after the given cursor are not known."""
    digests: tuple[int, ...] = ()
    """Of the catalog's partitions."""
    stamp: Number = 0
    """Later than every pin that the digests cover."""
    has_mirrors: bool = False


class Command(NamedTuple):
    """A request of an operator. A setting that is None stays as it is."""

    do: Literal["add", "list", "entries", "sync", "verify", "acknowledge", "restore", "promote", "prune", "remove"]
    name: str = ""
    source: Annotated[str, at_most(2048)] = ""
    credentials: dict[str, str] | None = None
    retain_s: Annotated[float, between(1, 100 * 366 * 86400)] | None = None
    interval_s: Annotated[float, between(0.1, 366 * 86400)] | None = None
    rate: int | None = None
    only: tuple[str, ...] | None = None
    target: str = ""
    as_of_ms: int | None = None
    secrets: Annotated[tuple[Annotated[str, PRINTABLE], ...], at_most(8)] = ()
    """The source's cluster secrets, to decrypt its access keys. They are not stored."""
    adopt: bool = False
    wait: bool = False
    removed: bool = False
    incomplete: bool = False
    force: bool = False
    dry_run: bool = False
    sync: bool = True
    discard_copy: bool = False
