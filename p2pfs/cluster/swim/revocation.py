"""The revocation list: a grow-only set of member and client ids, spread by gossip and merged by union.

Nodes converge regardless of message order, an id can never be removed, and the halves of a partitioned cluster share
one list as soon as they reconnect. The list is bounded. When it is full it rejects new ids, so that flooding cannot
evict one. CRLs or OCSP would need an issuer that is always available.
"""

import heapq
import re
from collections.abc import Iterable

MAX_IDS = 4096
MAX_BROADCASTS = 32
"""Limit on the ids piggybacked on one probe."""
ID = re.compile(r"[a-z2-7]{32}")


class Revocations:
    """The revoked ids and their pending broadcasts. Not thread-safe."""

    def __init__(self, ids: Iterable[str] = ()) -> None:
        self.refused = 0
        """How often an id was refused because the list is full."""
        self._ids: set[str] = set()
        self._transmits: dict[str, int] = {}
        """The transmit count of each recently added id."""
        self.merge(ids)

    def __contains__(self, id: object) -> bool:
        return id in self._ids

    def __len__(self) -> int:
        return len(self._ids)

    def all(self) -> list[str]:
        """Return all ids, sorted."""
        return sorted(self._ids)

    def merge(self, ids: Iterable[str]) -> list[str]:
        """Add ids, and return those that are new. They are queued for broadcast."""
        new = []
        for id in dict.fromkeys(ids):
            if id in self._ids:
                continue
            if len(self._ids) >= MAX_IDS:
                self.refused += 1
                continue
            self._ids.add(id)
            self._transmits[id] = 0
            new.append(id)
        return new

    def broadcasts(self, max_transmits: int) -> list[str]:
        """Return the ids for the next probe, least sent first. After `max_transmits` sends, only a full sync spreads an
        id.
        """
        chosen = heapq.nsmallest(MAX_BROADCASTS, self._transmits, key=lambda id: (self._transmits[id], id))
        for id in chosen:
            self._transmits[id] += 1
            if self._transmits[id] >= max_transmits:
                del self._transmits[id]
        return chosen
