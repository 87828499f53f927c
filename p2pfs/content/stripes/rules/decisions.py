"""Decides where the blocks of a stripe belong, and which of them to copy or rebuild now.

Like `repair/audit/block_decisions.py`, this is pure, and each node decides from its own view. Repair only adds copies.
But a copy that is not on the member chosen here becomes surplus, so `repair/removal_rule.py` checks the choice again.
"""

from collections import Counter
from collections.abc import Container, Iterable, Sequence, Set
from operator import itemgetter
from typing import NamedTuple

from p2pfs.content.stripes.rules.placement import Host, Topology, next_member, place
from p2pfs.content.stripes.rules.survival import Location, Locations, planned_survival, survival_of, weakest
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.formats.stripes.stripe import Stripe


class Assessment(NamedTuple):
    """The state of a stripe."""

    members: list[str]
    """Where each block belongs; empty if no member may own blocks."""
    survival: Survival
    """What it survives with all the copies that were found, wherever they are."""
    planned: Survival
    """What it survives once it is in place."""
    absent: list[int]
    """The positions of the blocks that are not on their members."""
    transfers: list[int]
    """Those of them that can be copied or rebuilt now."""
    lacks_space: bool = False
    """Whether they all wait for another disk, or for more space."""


def assess(topology: Topology, stripe: Stripe, locations: Locations, half_full: Container[str] = ()) -> Assessment:
    """Compare where the blocks are with where they belong. A block that full disks keep out belongs on the next best.

    `half_full` has the members that use more than half of their space.
    """
    members = place(topology, stripe)
    holders = [{location.member for location in copies} for copies in locations]
    if topology.lacks_disk and _is_weakened(topology, stripe, members):
        _keep_held_blocks(members, holders)
    usable = topology
    if any(topology.hosts[id].free_disks < topology.hosts[id].disks for id in members):
        _avoid_full_disks(topology, stripe, locations, members)
        usable = topology._replace(hosts={id: topology.hosts[id] for id in members})
        usable = usable.with_disks(lambda host: _disks_for(host, locations, members))
    survival = survival_of(topology, stripe.policy, locations)
    planned = planned_survival(usable, stripe.policy, members)

    absent, can_rebuild = _absent(members, holders), survival.disks >= 0
    transfers = [
        position for position in absent
        if topology.hosts[members[position]].is_usable and (holders[position] or can_rebuild)
    ]
    # A block that is rebuilt beside another of its stripe may guard only against a corrupt one: 4+2 on five disks
    # survives one disk with five blocks or with six. A member that is half full needs its space for other things.
    rebuild_adds_nothing = survival.covers(planned) and planned.disks < stripe.policy.parity
    if rebuild_adds_nothing:
        transfers = [position for position in transfers if holders[position] or members[position] not in half_full]
    are_members_up = all(topology.hosts[members[position]].is_reachable for position in absent)
    lacks_space = bool(absent) and not transfers and are_members_up and can_rebuild
    return Assessment(members, survival, planned, absent, transfers, lacks_space)


def _absent(members: Sequence[str], holders: Sequence[Set[str]]) -> list[int]:
    return [position for position, member in enumerate(members) if member not in holders[position]]


def best_survival(topology: Topology, stripe: Stripe) -> Survival:
    """Return what the stripe would survive in place if no disk were full or absent."""
    whole = topology.with_disks(lambda host: host.all_disks)
    return planned_survival(whole, stripe.policy, place(whole, stripe))


def _is_weakened(topology: Topology, stripe: Stripe, members: Sequence[str]) -> bool:
    return not planned_survival(topology, stripe.policy, members).covers(best_survival(topology, stripe))


def _keep_held_blocks(members: list[str], holders: Sequence[Set[str]]) -> None:
    """Exchange the members of absent blocks, so that each member has as many as planned and the fewest blocks move.

    A stripe must survive as much as before once an absent disk is back. With 4+2 on five of six disks, one disk has to
    take two blocks. If the second is the lost one, the absent disk still has its copy. If the plan moved an intact
    block there instead, that disk would have the only copies of two.
    """
    unassigned = _absent(members, holders)
    vacancies = Counter(members[position] for position in unassigned)
    as_planned, anywhere = [{id} for id in members], [set(vacancies)] * len(members)
    for candidates in (holders, as_planned, anywhere):
        for position in list(unassigned):
            if member := min((id for id in candidates[position] if vacancies[id]), default=None):
                members[position] = member
                vacancies[member] -= 1
                unassigned.remove(position)


def _full_disks_with(host: Host, copies: Set[Location]) -> set[str]:
    return {disk for member, disk in copies if member == host.id and (host.is_full or disk in host.full_disks)}


def _disks_for(host: Host, locations: Locations, members: Sequence[str]) -> int:
    """Return over how many disks a member can spread its blocks: those with space, and the full ones that have one."""
    own = (copies for copies, id in zip(locations, members, strict=True) if id == host.id)
    full_in_use = {disk for copies in own for disk in _full_disks_with(host, copies)}
    return min(host.disks, host.free_disks + len(full_in_use))


def _avoid_full_disks(topology: Topology, stripe: Stripe, locations: Locations, members: list[str]) -> None:
    """Change the members of the blocks that cannot be written, or that share a disk only because another is full.

    A full disk counts only for a block that it already has. A member with two disks, one of them full and without a
    block, would put two blocks on the other, so one of them goes to a substitute.
    """
    def is_on(host: Host, position: int) -> bool:
        return any(location.member == host.id for location in locations[position])

    def claim_to_stay(position: int) -> tuple[bool, bool]:
        """The blocks that their member lacks are the first to go elsewhere, and those on a full disk the last."""
        host = topology.hosts[members[position]]
        return is_on(host, position), bool(_full_disks_with(host, locations[position]))

    def substitute(position: int) -> str | None:
        before, after = members[:position], members[position + 1 :]
        return next_member(
            topology.with_disks(lambda host: _disks_for(host, locations, [*before, host.id, *after])),
            stripe.policy.parity, shard_of(stripe.blocks[position]), before + after,
            lambda host: topology.hosts[host.id].is_usable or is_on(host, position),
        )

    for position in sorted(range(len(members)), key=claim_to_stay):
        host = topology.hosts[members[position]]
        shares_disk = _disks_for(host, locations, members) < min(host.disks, members.count(host.id))
        has_room = host.free_disks > 0 or is_on(host, position)
        if host.is_reachable and (shares_disk or not has_room):
            members[position] = substitute(position) or host.id


# --- counts --------------------------------------------------------------------------------------------
# Counts stripes by their state.

def count_stripe(stripe: Stripe, assessment: Assessment, is_certain: bool) -> StripeCounts:
    """Return the counts of one stripe. `is_certain` means that every possible holder responded."""
    survival, sizes = assessment.survival, stripe.sizes
    is_short = survival.disks < stripe.policy.parity or not survival.covers(assessment.planned)
    left_bytes = sum(sizes[it] for it in assessment.absent if not assessment.lacks_space)
    return StripeCounts(
        1, sum(stripe.leaf_sizes), sum(sizes), degraded=int(is_short and survival.disks > 0),
        at_risk=int(survival.disks == 0), unreachable=int(survival.disks < 0 and not is_certain),
        lost=int(survival.disks < 0 and is_certain), left_bytes=left_bytes,
        read_bytes=sum(stripe.leaf_sizes) if is_short and left_bytes else left_bytes, survival=survival,
    )


def total_counts(counts: Iterable[StripeCounts]) -> StripeCounts:
    """Sum the counts, and take the weakest survival."""
    rows = list(counts)  # each HEALTH sums thousands, and `zip` would make an object for each
    survivals = {it.survival for it in rows if it.survival}
    sums = [sum(map(itemgetter(column), rows)) for column in range(len(StripeCounts._fields) - 1)]
    return StripeCounts._make([*sums, weakest(survivals) if survivals else None])
