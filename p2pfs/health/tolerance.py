"""Computes what lowers the losses that the redundancy policy survives: the voters' majority, and members that are away.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.health.ledger_view import LedgerView
lazy from p2pfs.cluster.swim.member import Member


class Majority(NamedTuple):
    """How many more losses leave a majority of the voters, without which buckets stop."""

    voters: int
    down: list[str]
    """The names of those that cannot vote now."""
    disks: int | None
    """None if only system disks could take the majority, and no blocks are on those."""
    nodes: int
    zones: int
    largest_zone: str
    """The zone with the most working voters."""

    @property
    def needed(self) -> int:
        """The number of voters that buckets need."""
        return self.voters // 2 + 1

    def cap(self, survival: Survival) -> Survival:
        """Return what both the blocks and the buckets survive."""
        return least([survival, Survival(survival.disks if self.disks is None else self.disks, self.nodes, self.zones)])


class Away(NamedTuple):
    """The part-time members that are off, and keep their shards."""

    members: list[str]
    survives: Survival
    """What the blocks survive meanwhile, at least, if they lack nothing else."""


def least(survivals: Iterable[Survival]) -> Survival:
    """Return what all of these survive. No count is below 0."""
    return Survival(*(max(0, min(it)) for it in zip(*survivals, strict=True)))


def majority_of(view: LedgerView, members: Sequence[Member]) -> Majority:
    """Judge the voters by their last reports."""
    by_id = {it.id: it for it in members}
    voters = {it.id: it for it in view.nodes if it.role != "learner"}
    working = [by_id[id] for id, it in voters.items() if it.is_working and id in by_id]
    spare = max(0, len(working) - view.majority)
    zones = Counter(it.zone or it.name for it in working).most_common()
    return Majority(
        len(voters), [it.name for id, it in voters.items() if by_id.get(id) not in working],
        disks=spare if sum(not it.disks for it in working) > spare else None, nodes=spare,
        zones=sum(lost <= spare for lost in accumulate(count for _, count in zones)),
        largest_zone=zones[0][0] if zones else "",
    )


def count_zones(holders: Iterable[Member], has_away: bool) -> int:
    """Return over how many zones the replicas are spread. A part-time member's blocks are on no other such member."""
    return len({it.zone or it.id for it in holders if it.is_reachable and not (has_away and it.is_part_time)})


def while_away(away: Sequence[Member], always_on: int, policy: Redundancy, stripes: Iterable[Survival]) -> Away:
    """`always_on` members hold blocks, and `stripes` is what stripes survive with all members.

    Placement gives part-time members one replica, and more only for lack of others.
    """
    disks = sum(it.all_disks for it in away)
    left = policy.replicas - 1 - min(disks, max(1, policy.replicas - always_on))
    reduced = (Survival(it.disks - disks, min(it.nodes - len(away), it.disks - disks), it.zones - 1) for it in stripes)
    survives = least([Survival(left, left, left), *reduced])
    return Away([it.name for it in away], survives._replace(zones=min(survives.zones, survives.nodes)))
