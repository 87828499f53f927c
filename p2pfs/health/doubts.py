"""The messages of ACCEPT. A doubt is something that a node cannot settle, and that keeps it from deleting anything."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import at_most

CATALOG, LEDGER, CLOCK = "catalog", "ledger", "clock"


class Doubt(NamedTuple):
    """What only the operator can confirm."""

    kind: str
    consequence: str
    """What accepting it means, in whole sentences."""
    is_reported: bool = True
    """False if it soon ends by itself, so that `status` does not show it."""


class AcceptRequest(NamedTuple):
    """The body of ACCEPT."""

    kinds: Annotated[tuple[str, ...], at_most(8)] = ()
    """The doubts that the operator has seen and confirmed. Without any, nothing changes."""


class Doubts(NamedTuple):
    """The response to ACCEPT."""

    doubts: list[Doubt]
    """Those that the node had when it was asked."""
    obstacle: str = ""
    """Why lost metadata cannot be accepted now, and what to do; or empty."""
