"""Chooses the transfers that repair a stripe, so that it is read once even if several members have failed."""

from __future__ import annotations

import functools
from collections.abc import Container, Set

from p2pfs.core.placement import Candidate, Placement
from p2pfs.core.stripes.decisions import Assessment, assess
from p2pfs.core.stripes.placement import Topology
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations


def plan_repair(
    topology: Topology, stripe: Stripe, locations: Locations, dead: Set[str], unresponsive: Set[str],
    half_full: Container[str] = (),
) -> Assessment:
    """Return where the blocks are to go, and which of them now.

    A dead member keeps its place until `out_after`, and causes no repair. But if the stripe has to be decoded for
    another block, that read also rebuilds the dead member's blocks, and all go where they belong once it is out. If
    nothing is decoded, only the blocks move that would not have to move again then.

    Nothing is read for a member that did not respond: it may have its block, and could not take it.
    """
    if unresponsive:
        hosts = {id: it._replace(is_reachable=False) if id in unresponsive else it for id, it in topology.hosts.items()}
        topology = topology._replace(hosts=hosts)
    now = assess(topology, stripe, locations, half_full)
    if not now.transfers or dead.isdisjoint(now.members):
        return now
    remaining = tuple(it for it in topology.placement.candidates if it.id not in dead)
    later = assess(topology._replace(placement=_placement(remaining)), stripe, locations, half_full)
    if not all(locations[position] for position in now.transfers):
        return later
    return now._replace(transfers=[it for it in now.transfers if now.members[it] == later.members[it]])


@functools.lru_cache(maxsize=1)
def _placement(candidates: tuple[Candidate, ...]) -> Placement:
    return Placement(candidates)
