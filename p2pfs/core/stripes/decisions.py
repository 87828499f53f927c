"""Decides what to repair in a stripe, and when a surplus copy of one of its blocks may be dropped.

Like `core/repair/block_decisions.py`, this is pure, and each node decides from its own view. Repair only adds copies.
A copy is dropped only after *all* blocks of the stripe were confirmed and renewed on their members: a member that has
taken over one block may still hold another, and its loss would then cost both.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.stripes.placement import Topology, next_member, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations, Survival, planned_survival, survival_of, weakest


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


def assess(topology: Topology, stripe: Stripe, locations: Locations) -> Assessment:
    """Compare where the blocks are with where they belong. A full member's new blocks belong on the next best."""
    members = place(topology, stripe)
    holders = [{it.member for it in copies} for copies in locations]
    for position, member in enumerate(members):
        host = topology.hosts[member]
        if host.is_reachable and host.is_full and member not in holders[position]:
            members[position] = _substitute(topology, stripe, members, position, holders[position]) or member
    survival = survival_of(topology, stripe.policy, locations)
    absent = [position for position, member in enumerate(members) if member not in holders[position]]
    transfers = [it for it in absent if topology.hosts[members[it]].is_usable and (holders[it] or survival.disks >= 0)]
    return Assessment(members, survival, planned_survival(topology, stripe.policy, members), absent, transfers)


def _substitute(topology: Topology, stripe: Stripe, members: list[str], position: int, holders: set[str]) -> str | None:
    others = members[:position] + members[position + 1 :]
    return next_member(
        topology, stripe.policy.parity, shard_of(stripe.blocks[position]), others,
        lambda host: host.is_usable or host.id in holders,
    )


def may_drop(topology: Topology, stripe: Stripe, assessment: Assessment, confirmed: Locations) -> bool:
    """Return whether the copies that are not on `assessment.members` are unnecessary.

    `confirmed` are the copies that those members renewed after the caller had read the age token of its own. They
    must survive as much as the stripe does now, or as it would if no member were full: substitutes may share a member.
    """
    if not assessment.members:
        return False
    in_place = [
        {it for it in copies if it.member == member}
        for copies, member in zip(confirmed, assessment.members, strict=True)
    ]
    required = weakest([planned_survival(topology, stripe.policy, place(topology, stripe)), assessment.survival])
    return all(in_place) and survival_of(topology, stripe.policy, in_place).covers(required)
