"""Clusters and stripes for tests of erasure coding."""

import functools
from collections.abc import Iterable

from p2pfs.content.stripes.rules.placement import Host, Topology
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.placement import Candidate, Placement
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe


def hosts_with(disks: Iterable[int], zones: str = "") -> list[Host]:
    """Return a member for each number of disks. `zones` has a letter for each, or is empty."""
    return [Host(f"n{number}", zones[number] if zones else f"n{number}", count) for number, count in enumerate(disks)]


LAYOUTS = {
    "6 nodes": hosts_with([1] * 6),
    "8 nodes": hosts_with([1] * 8),
    "3 x 2 disks": hosts_with([2] * 3),
    "4 x 2 disks": hosts_with([2] * 4),
    "1 x 6 disks": hosts_with([6]),
    "3 zones": hosts_with([1] * 8, "aaabbbcc"),
    "3 unequal zones": hosts_with([2] * 6, "abcccc"),
    "2 unequal zones": hosts_with([2] * 6, "aabbbb"),
    "unequal disks": hosts_with([8, 2, 1, 1]),
    "one large node": hosts_with([4, 1, 1]),
}


def topology_of(hosts: Iterable[Host], out: Iterable[str] = ()) -> Topology:
    """Return a view in which the members that are `out` own nothing, and the others by their number of disks."""
    by_id, out = {it.id: it for it in hosts}, set(out)
    candidates = tuple(Candidate(it.id, it.disks * (it.id not in out), it.zone) for it in by_id.values())
    return Topology(by_id, _placement(candidates))


_placement = functools.lru_cache(256)(Placement)


def stripe_of(policy: Redundancy, seed: object, leaves: int = 0) -> Stripe:
    """Return a stripe, by default a full one, whose blocks have hashes but no content."""
    leaves = leaves or policy.data
    blocks = (multihash(SHA2_256, f"{seed} {position}".encode()) for position in range(leaves + policy.parity))
    return Stripe(policy, tuple(blocks), tuple(range(100_000, 100_000 + leaves)))


def on(*members: str) -> list[set[Location]]:
    """Return the locations of blocks that are on the first disks of these members. An empty id means nowhere."""
    return [{Location(id, "0")} if id else set() for id in members]


def spread(members: list[str]) -> list[set[Location]]:
    """Like `on`, with each member's blocks on different disks."""
    return [{Location(id, str(members[:position].count(id)))} for position, id in enumerate(members)]
