"""Too few nodes are left for the replicas that are wanted, so no repair can help."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from p2pfs.core.swim.member import Member

_NEXT = {1: "a second", 2: "a third", 3: "a fourth", 4: "a fifth"}


class Shortage(NamedTuple):
    """`available` nodes can hold a replica, and `replicas` are wanted."""

    available: int
    replicas: int
    away: tuple[str, ...]
    """Names of the members that would hold the others."""

    @property
    def text(self) -> str:
        """What is wrong and what to do."""
        return (
            f"{self.available} of {self.replicas} replicas, and no node for {_NEXT.get(self.available, 'another')}: "
            f"bring back {', '.join(self.away)}, or add a node"
        )

    @property
    def has_takeover(self) -> bool:
        """Do the nodes that are left get more shards after `out_after`? Not if each owns all of them already."""
        return self.available + len(self.away) > self.replicas


def find_shortage(members: Iterable[Member], silent: Container[str], replicas: int) -> Shortage | None:
    """None if enough members are left, or the cluster is merely small. `silent`: ids that did not answer just now."""
    holders = [member for member in members if not member.drains]
    away = sorted(it.name for it in holders if not it.is_reachable or it.fault or it.id in silent)
    available = len(holders) - len(away)
    return Shortage(available, replicas, tuple(away)) if away and available < replicas else None
