"""Lists all access keys, which a node returns in pages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfs.core.protocol import wire


def list_keys(send: Callable[[bytes], bytes]) -> dict[str, Any]:
    """Return the response to KEYS `list` with the keys of all pages. `send` makes one KEYS request."""
    keys: list[Any] = []
    after = ""
    while True:
        page = wire.parse_json(send(wire.dump_json({"do": "list", "after": after})), dict)
        keys += page.get("keys", ())
        if not (after := page.get("next", "")):
            return page | {"keys": keys}
