"""Detects members that have the same name."""

import collections
from collections.abc import Iterable, Iterator

from p2pfs.cluster.swim.member import Member
from p2pfs.formats.problems import Advice, Problem, run

RENAME_ADVICE = "give each its own [node] name and restart it; until then, name them by their ids"


def shared_names(members: Iterable[Member]) -> Iterator[str]:
    """Yield a remark for each name that members at different addresses have. Their data is not at risk."""
    groups: dict[str, list[Member]] = collections.defaultdict(list)
    for member in members:
        groups[member.name].append(member)
    for name, group in groups.items():
        if len({it.addresses[:1] for it in group}) > 1:
            yield f"{len(group)} members are called {name}: {', '.join(map(describe, group))}; {RENAME_ADVICE}"


def describe(member: Member) -> str:
    """Return what tells a member from others of its name."""
    return f"{member.id} ({', '.join([*member.addresses[:1], member.state])})"


def duplicate_problems(members: Iterable[Member]) -> Iterator[Problem]:
    """Yield a problem for each member that a later one with its name and address has replaced, as after a node started
    on the mount point of its missing disk. Every node produces the same text.
    """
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
                f"disk, set `id = {old.id}` under [node], and start it. If it is the right one, and the data of the "
                f"other is gone for good, run `p2pfs-cli forget {old.id}`"
            ), (Advice("inspect", name), run("forget", old.id, only_if="gone")))
