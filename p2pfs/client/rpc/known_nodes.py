"""The nodes that a remote client may use: those that the user has named, and the members that it has heard of."""

import contextlib
import math
import os
import re
import time

from p2pfs import errors
from p2pfs.client import user_cache
from p2pfs.net.client_connection import Connection
from p2pfs.protocol import wire
lazy from p2pfs.admin.status_verbs import PEERS
lazy from p2pfs.formats.placement import PART_TIME_ZONE

REFRESH_S = 600.0
"""The members are asked for once in this time, however many commands run."""
MAX_ADDRESSES = 32
_LINE = re.compile(r"^([!-~]{1,255}:[0-9]{1,5}) ([!-~]{1,128})\n", re.MULTILINE)


class KnownNodes:
    """Remembers the members in the user's cache, as lines of an address and an ID."""

    def __init__(self, named: list[str], tls_dir: str) -> None:
        self._named = named
        self._path: str | None = None
        self._ids: dict[str, str] = {}
        self._heard_at = -math.inf
        with contextlib.suppress(OSError):  # a connection reports a bad `tls_dir`, and the cache is optional
            if not os.path.isfile(ca_path := os.path.join(os.path.expanduser(tls_dir), "ca.pem")):
                return  # opening a FIFO would hang
            with open(ca_path, "rb") as ca:
                # The address tells clusters apart that share an authority, and keeps a mistyped one an error.
                self._path = user_cache.path_for_key(ca.read(wire.MAX_SMALL) + os.fsencode(named[0]), "members")
            with open(self._path, encoding="ascii", errors="replace") as file:
                self._ids = _parse(text := file.read(wire.MAX_SMALL))
                if text == _format(self._ids):
                    self._heard_at = os.fstat(file.fileno()).st_mtime

    @property
    def addresses(self) -> list[str]:
        """All addresses, the preferred one first."""
        return list(dict.fromkeys([*self._named, *self._ids]))

    def expected_id(self, address: str) -> str | None:
        """Return the ID that the certificate at an address must have, or None for one that the user has named.

        An address may pass to a node of another cluster with the same authority. Raises Unreachable if it is unknown.
        """
        if address in self._named:
            return None
        if (id := self._ids.get(address)) is None:
            raise errors.Unreachable(f"{address} is no longer that of a member")
        return id

    def refresh(self, address: str, connection: Connection) -> None:
        """Ask the node at `address` for the members, if that is due. A failure may leave the connection broken."""
        if self._path is None or 0 <= time.time() - self._heard_at < REFRESH_S:
            return
        self._heard_at = time.time()
        try:
            peers = [row for part in connection.stream(PEERS.name) for row in wire.decode_rows(PEERS.part, part)]
        except errors.P2pfsError:  # the user's request does not need the list
            connection.is_broken |= connection.is_streaming
            return
        peers = [it for it in peers if it.state != "left" and not (it.self and address == self._named[0])]
        peers.sort(key=lambda it: (it.zone == PART_TIME_ZONE, it.state != "alive"))
        self._ids = _parse(_format({one: it.id for it in peers for one in (it.address or "").split(",")}))
        user_cache.replace(self._path, self._write)

    def _write(self, path: str) -> None:
        with open(path, "w", encoding="ascii") as file:
            file.write(_format(self._ids))


def _parse(text: str) -> dict[str, str]:
    return dict(_LINE.findall(text)[:MAX_ADDRESSES])


def _format(ids: dict[str, str]) -> str:
    return "".join(f"{address} {id}\n" for address, id in ids.items()) + "end\n"  # shows a truncated file
