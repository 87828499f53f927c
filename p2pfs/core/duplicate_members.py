"""Detects two members with one name and address, as after a node started on the mount point of its missing disk."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator

from p2pfs.core.health import Problem
from p2pfs.core.swim.member import Member


def duplicate_problems(members: Iterable[Member]) -> Iterator[Problem]:
    """Yield a problem for each member that a later one has replaced. Every node produces the same text."""
    groups: dict[tuple[str, str], list[Member]] = collections.defaultdict(list)
    for member in members:
        if member.addresses:
            groups[member.name, member.addresses[0]].append(member)
    for (name, address), group in groups.items():
        *earlier, latest = sorted(group, key=lambda it: (it.incarnation, it.id))
        for old in earlier:
            yield Problem("degraded", (
                f"two members are called {name} and have the address {address}: probably the disk of its data_dir "
                f"was not mounted, and a new node started there. If {latest.id} is that new node, stop it, mount the "
                f"disk, set `id = {old.id}` under [node], and start it. If it is the right one, run "
                f"`p2pfs-cli forget {old.id}`"
            ))
