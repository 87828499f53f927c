"""Decides where the blocks of a stripe belong, and which of them to copy or rebuild now.

Like `core/repair/block_decisions.py`, this is pure, and each node decides from its own view. Repair only adds copies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence, Set
from typing import NamedTuple

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.stripes.placement import Host, Topology, next_member, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Locations, Survival, planned_survival, survival_of


class Assessment(NamedTuple):
    """The state of a stripe."""

    members: list[str]
    """Where each block belongs; empty if no member may own blocks."""
    survival: Survival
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

    Rebuilding a block beside another of its stripe may raise no guarantee, and then only guards against a corrupt one.
    The members in `half_full` need their space for other things.
    """
    members = place(topology, stripe)
    holders = [{it.member for it in copies} for copies in locations]
    if topology.lacks_disk and _is_weakened(topology, stripe, members):
        _keep_held_blocks(members, holders)
    spread = topology
    if any(topology.hosts[id].free_disks < topology.hosts[id].disks for id in members):
        _avoid_full_disks(topology, stripe, locations, members)
        spread = topology._replace(hosts={id: topology.hosts[id] for id in members})
        spread = spread.with_disks(lambda host: _disks_for(host, locations, members))
    survival = survival_of(topology, stripe.policy, locations)
    planned = planned_survival(spread, stripe.policy, members)
    absent = _absent(members, holders)
    transfers = [it for it in absent if topology.hosts[members[it]].is_usable and (holders[it] or survival.disks >= 0)]
    if survival.covers(planned) and planned.disks < stripe.policy.parity:
        transfers = [it for it in transfers if holders[it] or members[it] not in half_full]
    is_up = all(topology.hosts[members[it]].is_reachable for it in absent)
    lacks_space = bool(absent) and not transfers and is_up and survival.disks >= 0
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

    The member or disk with too many blocks then gets the lost one. So the stripe survives as much as before as soon as
    the absent disk is back.
    """
    left = _absent(members, holders)
    places = Counter(members[it] for it in left)
    for choices in (holders, [{id} for id in members], [set(places)] * len(members)):
        for position in list(left):
            if member := min((id for id in choices[position] if places[id]), default=None):
                members[position] = member
                places[member] -= 1
                left.remove(position)


def _full_disks_with(host: Host, copies: Set[Location]) -> set[str]:
    return {it.disk for it in copies if it.member == host.id and (host.is_full or it.disk in host.full_disks)}


def _disks_for(host: Host, locations: Locations, members: Sequence[str]) -> int:
    """Return over how many disks a member can spread its blocks: those with space, and the full ones that have one."""
    own = (copies for copies, id in zip(locations, members, strict=True) if id == host.id)
    return min(host.disks, host.free_disks + len({it for copies in own for it in _full_disks_with(host, copies)}))


def _avoid_full_disks(topology: Topology, stripe: Stripe, locations: Locations, members: list[str]) -> None:
    """Change the members of the blocks that cannot be written, or that share a disk only because another is full."""
    def is_on(host: Host, position: int) -> bool:
        return any(it.member == host.id for it in locations[position])

    def stays(position: int) -> tuple[bool, bool]:
        host = topology.hosts[members[position]]
        return is_on(host, position), bool(_full_disks_with(host, locations[position]))

    def substitute(position: int) -> str | None:
        before, after = members[:position], members[position + 1 :]
        return next_member(
            topology.with_disks(lambda host: _disks_for(host, locations, [*before, host.id, *after])),
            stripe.policy.parity, shard_of(stripe.blocks[position]), before + after,
            lambda host: topology.hosts[host.id].is_usable or is_on(host, position),
        )

    for position in sorted(range(len(members)), key=stays):
        host = topology.hosts[members[position]]
        is_shared = _disks_for(host, locations, members) < min(host.disks, members.count(host.id))
        if host.is_reachable and (is_shared or not (host.free_disks or is_on(host, position))):
            members[position] = substitute(position) or host.id
