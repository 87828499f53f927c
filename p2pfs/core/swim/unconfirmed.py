"""Tracks members that are known only from gossip, until this node has contacted them.

Any member can invent rows. So gossip about an unknown member does not add it to the table, where placement, replication
and probing would use it. It goes on this bounded list instead, and the driver tries to reach it over TLS, which proves
its id.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.swim.member import Member

UNMET_S = 600.0
"""How long an unreachable member is remembered. A live one is gossiped again much sooner."""


class UnconfirmedMember(NamedTuple):
    """A gossiped row and the id of the member that sent it."""

    row: Member
    teller: str


class UnconfirmedMembers:
    """A FIFO queue of at most `most` members to contact."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[str, UnconfirmedMember] = {}
        self._being_met: dict[str, UnconfirmedMember] = {}
        self._unmet: dict[str, tuple[UnconfirmedMember, float]] = {}  # With the time of the last attempt, oldest first.

    def __len__(self) -> int:
        return len(self._waiting) + len(self._being_met)

    def note(self, row: Member, teller: str) -> None:
        """Record gossip about a member."""
        if row.id in self._being_met:
            return
        known = self._waiting.get(row.id)
        if known is None and len(self) >= self._most:
            return  # A live member will be gossiped again.
        if known is None or row.precedence > known.row.precedence:
            self._waiting[row.id] = UnconfirmedMember(row, teller)

    def next(self) -> Member | None:
        """Return the next member to contact. Follow with `drop` or `missed`."""
        if not self._waiting:
            return None
        id = next(iter(self._waiting))
        self._being_met[id] = self._waiting.pop(id)
        return self._being_met[id].row

    def told(self, id: str) -> UnconfirmedMember | None:
        """Return the gossip about a member that is being contacted."""
        return self._being_met.get(id)

    def drop(self, id: str) -> None:
        """Remove a member that is now in the table or never will be."""
        self._waiting.pop(id, None)
        self._being_met.pop(id, None)
        self._unmet.pop(id, None)

    def missed(self, now: float, id: str) -> None:
        """Record a failed contact. The member is retried when it is gossiped again."""
        told = self._being_met.pop(id, None)
        if told is not None:
            self._unmet.pop(id, None)
            self._unmet[id] = told, now
            if len(self._unmet) > self._most:
                del self._unmet[next(iter(self._unmet))]

    def unmet(self, now: float) -> list[UnconfirmedMember]:
        """Return the recently gossiped members that are still unconfirmed but may exist."""
        while self._unmet and now - self._unmet[next(iter(self._unmet))][1] > UNMET_S:
            del self._unmet[next(iter(self._unmet))]
        return [*self._waiting.values(), *self._being_met.values(), *(told for told, _ in self._unmet.values())]
