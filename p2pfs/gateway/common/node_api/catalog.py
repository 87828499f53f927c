"""Lists and changes pins."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs.client.answers import PinRow, Restored
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import decode
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.protocol import wire


class Page(NamedTuple):
    """One page of pins, newest first."""

    pins: list[PinRow]
    next: str | None
    """The value to pass as `after` to get the next page; null on the last page."""


class CatalogClient:
    """The requests about pins that `Client` lacks. Folders are listed by `CallerNode.browse`."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def pin_page(self, limit: int, after: str | None = None, name: str | None = None) -> Page:
        """Return a page of pins, optionally only those with the given name."""
        return decode(Page, self._transport.query("PAGE", {"limit": limit, "after": after, "name": name}))

    def versions_page(
        self, name: str, limit: int, after: str | None, is_removed: bool
    ) -> tuple[list[dict[str, Any]], str | None]:
        """Return a page of a name's live or restorable versions, and the next `after`."""
        page = self._transport.query("PAGE", {"limit": limit, "after": after, "name": name, "removed": is_removed})
        return page["pins"], page["next"]

    def one_pin(self, name: str, cid: CID) -> dict[str, Any] | None:
        """Return the pin with exactly this name and root, if it is live or can be restored."""
        pin: dict[str, Any] | None = self._transport.query("BROWSE", {"name": name, "cid": str(cid)})["pin"]
        return pin

    def files_stamp(self) -> str:
        """Return a value that changes with every pin and object."""
        return str(self._transport.query("BROWSE", {})["stamp"])

    def repin(self, name: str, role: str, **fields: Any) -> Restored:
        """Give a name a new current version. The keyword argument is `version` or `changes` of a REPIN request."""
        request = {"name": name, "role": role, **fields}
        return wire.decode_body(Restored, self._transport.result_of("REPIN", request))

    def unpin_exactly(self, pins: list[tuple[str, str | None]], is_dry_run: bool) -> float:
        """Remove pins by name and CID, or all of a name. Return the time until which they can be restored."""
        return float(self._transport.query("UNPINS", {"pins": pins, "dry_run": is_dry_run})["until"])
