"""Computes how many simultaneous losses a stripe survives, from the locations of its blocks."""

import collections
import itertools
from collections.abc import Callable, Hashable, Iterable, Sequence, Set
from typing import NamedTuple

from p2pfs.content.stripes.rules.placement import Host, Topology, place_shards
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival


class Location(NamedTuple):
    """Where a copy of a block is."""

    member: str
    disk: str


Locations = Sequence[Set[Location]]
"""The locations of each block of a stripe, by position."""


UNREADABLE = Survival(-1, -1, -1)


def weakest(survivals: Iterable[Survival]) -> Survival:
    """Return what all of these survive. There must be at least one."""
    return Survival(*map(min, zip(*survivals, strict=True)))


def survival_of(topology: Topology, policy: Redundancy, locations: Locations) -> Survival:
    """Return what a stripe survives, up to the number of its parity blocks."""
    present = [it for it in locations if it]
    spare = len(present) - (len(locations) - policy.parity)
    if spare < 0:
        return UNREADABLE

    def losses(domain: Callable[[Location], Hashable]) -> int:
        return min(policy.parity, fewest_fatal([set(map(domain, it)) for it in present], spare + 1) - 1)

    return Survival(losses(lambda it: it), losses(lambda it: it.member), losses(lambda it: topology.zone_of(it.member)))


def fewest_fatal(domains: Sequence[Set[Hashable]], blocks: int) -> int:
    """Return the least number of failure domains whose loss takes all copies of this many blocks."""
    if any(len(it) > 1 for it in domains):
        return min(len(set[Hashable]().union(*chosen)) for chosen in itertools.combinations(domains, blocks))
    counts = sorted(collections.Counter(itertools.chain(*domains)).values(), reverse=True)
    return next(number for number, lost in enumerate(itertools.accumulate(counts), 1) if lost >= blocks)


def planned_survival(topology: Topology, policy: Redundancy, members: Sequence[str]) -> Survival:
    """Return what a stripe survives once each block is on its member, and each member has spread its blocks."""
    locations = [
        {Location(id, str(members[:position].count(id) % topology.hosts[id].disks))}
        for position, id in enumerate(members)
    ]
    return survival_of(topology, policy, locations) if members else UNREADABLE


def policy_survival(
    topology: Topology, policy: Redundancy, is_allowed: Callable[[Host], bool] = lambda _: True
) -> Survival:
    """Return what a full stripe of this policy would survive on these members, if they had space."""
    return planned_survival(topology, policy, place_shards(topology, policy.parity, range(policy.width), is_allowed))


def writable_survival(topology: Topology, policy: Redundancy) -> Survival:
    """Return what a full stripe would survive on the members that are up and their disks that have space."""
    return policy_survival(topology.for_new_blocks(), policy, lambda it: it.is_usable)
