"""Detects that too few nodes are available for the replication factor, which repair cannot fix."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from p2pfs.core.swim.member import Member

_NEXT = {1: "a second", 2: "a third", 3: "a fourth", 4: "a fifth"}


class Shortage(NamedTuple):
    """Only `available` nodes can hold a replica, but `replicas` are required."""

    available: int
    replicas: int
    away: tuple[str, ...]
    """Names of the unavailable members."""

    @property
    def text(self) -> str:
        """The problem and its remedy, for the operator."""
        return (
            f"{self.available} of {self.replicas} replicas, and no node for {_NEXT.get(self.available, 'another')}: "
            f"bring back {', '.join(self.away)}, or add a node"
        )

    @property
    def has_takeover(self) -> bool:
        """Whether the remaining nodes gain shards after `out_after`. They do not if each already owns every shard."""
        return self.available + len(self.away) > self.replicas


def find_shortage(members: Iterable[Member], silent: Container[str], replicas: int) -> Shortage | None:
    """Return None if enough members are available or the cluster is merely small. `silent` ids did not respond."""
    holders = [member for member in members if not member.drains]
    away = sorted(it.name for it in holders if not it.is_reachable or it.fault or it.id in silent)
    available = len(holders) - len(away)
    return Shortage(available, replicas, tuple(away)) if away and available < replicas else None
