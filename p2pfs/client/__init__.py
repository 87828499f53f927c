"""The blocking client for Python programs and the command line. It neither imports gevent nor patches anything."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfs.admin.status_verbs import Explanation, Peer, Placement, Status
    from p2pfs.admin.verbs import Audited, Collected, Drained, Forgotten
    from p2pfs.client.answers import PinRow
    from p2pfs.client.client import Client
    from p2pfs.client.notebook import as_json
    from p2pfs.client.upload.receipts import Stored
    from p2pfs.health.verbs import LostPin
    from p2pfs.pins.verbs import Entry, Imported, Removed, Restored, Stat
    from p2pfs.protocol.verbs import Progress
    from p2pfs.repair.verbs import Scrubbed

__all__ = [
    "Audited", "Client", "Collected", "Drained", "Entry", "Explanation", "Forgotten", "Imported", "LostPin", "Peer",
    "PinRow", "Placement", "Progress", "Removed", "Restored", "Scrubbed", "Stat", "Status", "Stored",
    "as_json",
]


def __getattr__(name: str) -> Any:
    """Import lazily, so that shell completion stays fast."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    client = importlib.import_module(f"{__name__}.client")
    return next(vars(it)[name] for it in (client, client.notebook, *client.RESULTS) if name in vars(it))
