"""Tracks members that are known only from gossip, until this node has contacted them.

Any member can invent rows. So gossip about an unknown member does not add it to the table, where placement, replication
and probing would use it. It goes on this bounded list instead, and the driver tries to reach it over TLS, which proves
its id.
"""

from typing import NamedTuple

from p2pfs.cluster.swim.member import Member

UNREACHED_TTL_S = 600.0
"""How long an unreachable member is remembered. A live one is gossiped again much sooner."""


class UnconfirmedMember(NamedTuple):
    """A gossiped row and the id of the member that sent it."""

    row: Member
    source_id: str


class UnconfirmedMembers:
    """A FIFO queue of at most `limit` members to contact."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._waiting: dict[str, UnconfirmedMember] = {}
        self._probing: dict[str, UnconfirmedMember] = {}
        # With the time of the last attempt, oldest first.
        self._unreached: dict[str, tuple[UnconfirmedMember, float]] = {}

    def __len__(self) -> int:
        return len(self._waiting) + len(self._probing)

    def add(self, row: Member, source_id: str) -> None:
        """Record gossip about a member."""
        if row.id in self._probing:
            return
        known = self._waiting.get(row.id)
        if known is None and len(self) >= self._limit:
            return  # A live member will be gossiped again.
        if known is None or row.precedence > known.row.precedence:
            self._waiting[row.id] = UnconfirmedMember(row, source_id)

    def next(self) -> Member | None:
        """Return the next member to contact. Follow with `drop` or `record_miss`."""
        if not self._waiting:
            return None
        id = next(iter(self._waiting))
        self._probing[id] = self._waiting.pop(id)
        return self._probing[id].row

    def get_probing(self, id: str) -> UnconfirmedMember | None:
        """Return the gossip about a member that is being contacted."""
        return self._probing.get(id)

    def drop(self, id: str) -> None:
        """Remove a member that is now in the table or never will be."""
        self._waiting.pop(id, None)
        self._probing.pop(id, None)
        self._unreached.pop(id, None)

    def record_miss(self, now: float, id: str) -> None:
        """Record a failed contact. The member is retried when it is gossiped again."""
        entry = self._probing.pop(id, None)
        if entry is not None:
            self._unreached.pop(id, None)
            self._unreached[id] = entry, now
            if len(self._unreached) > self._limit:
                del self._unreached[next(iter(self._unreached))]

    def pending(self, now: float) -> list[UnconfirmedMember]:
        """Return the recently gossiped members that are still unconfirmed but may exist."""
        while self._unreached and now - self._unreached[next(iter(self._unreached))][1] > UNREACHED_TTL_S:
            del self._unreached[next(iter(self._unreached))]
        return [*self._waiting.values(), *self._probing.values(), *(entry for entry, _ in self._unreached.values())]
