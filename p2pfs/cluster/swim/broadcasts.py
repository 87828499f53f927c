"""The queue of membership updates to gossip: SWIM's infection-style dissemination (section 4.1).

Each row is piggybacked on a bounded number of messages, least sent first. The caller supplies the bound, a small
multiple of the logarithm of the cluster size.
"""

from __future__ import annotations

import heapq
from itertools import count
from typing import NamedTuple

from p2pfs.cluster.swim.member import Member


class _Broadcast(NamedTuple):
    """A queued row. Items sort by transmit count, then newest first."""

    transmits: int
    age: int
    row: Member


class Broadcasts:
    """Rows awaiting broadcast, with their transmit counts. A suspect has one row for each accuser."""

    def __init__(self) -> None:
        self._items: dict[str, dict[str, _Broadcast]] = {}
        self._ages = count(0, -1)

    def replace(self, row: Member) -> None:
        """Queue a row, dropping any older ones for that member."""
        self._items[row.id] = {row.accuser: _Broadcast(0, next(self._ages), row)}

    def add(self, row: Member) -> None:
        """Queue a suspect row from an additional accuser."""
        self._items.setdefault(row.id, {})[row.accuser] = _Broadcast(0, next(self._ages), row)

    def take(self, limit: int, max_transmits: int, is_reachable: bool, skip: str) -> list[Member]:
        """Return the rows to send now. The send counts only if `is_reachable`; a row is dropped after `max_transmits`
        sends.
        """
        waiting = (item for id, items in self._items.items() if id != skip for item in items.values())
        chosen = heapq.nsmallest(limit, waiting, key=lambda item: item[:2])
        for item in chosen if is_reachable else ():
            items = self._items[item.row.id]
            if item.transmits + 1 < max_transmits:
                items[item.row.accuser] = item._replace(transmits=item.transmits + 1)
            else:
                del items[item.row.accuser]
            if not items:
                del self._items[item.row.id]
        return [item.row for item in chosen]
