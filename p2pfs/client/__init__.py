"""The blocking client for Python programs and the command line. It neither imports gevent nor patches anything."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfs.client.answers import (
        Entry,
        Explanation,
        Imported,
        Peer,
        PinRow,
        Placement,
        Progress,
        Removed,
        Restored,
        Stat,
    )
    from p2pfs.client.client import Client
    from p2pfs.client.notebook import as_json
    from p2pfs.client.reports import Audited, Collected, Drained, Forgotten, LostPin, Scrubbed, Status
    from p2pfs.client.upload.receipts import Stored

__all__ = [
    "Audited", "Client", "Collected", "Drained", "Entry", "Explanation", "Forgotten", "Imported", "LostPin", "Peer",
    "PinRow", "Placement", "Progress", "Removed", "Restored", "Scrubbed", "Stat", "Status", "Stored",
    "as_json",
]
_HOMES = {"Client": "client", "as_json": "notebook", "Stored": "upload.receipts"} | dict.fromkeys(
    ("Audited", "Collected", "Drained", "Forgotten", "LostPin", "Scrubbed", "Status"), "reports"
)


def __getattr__(name: str) -> Any:
    """Import lazily, so that shell completion stays fast."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_HOMES.get(name, 'answers')}"), name)
