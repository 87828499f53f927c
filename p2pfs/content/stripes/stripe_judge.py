"""Decides whether a store may write stripes, and whether a stripe is durable enough to be acknowledged.

A stripe is *durable* if it survives the loss of `write_quorum` - 1 disks, but at most M, and of as many nodes if the
cluster's layout can. That is judged by the disks that took its blocks, not by the plan, since members fail during a
write. If a 4+2 stripe loses both parity blocks that way, it survives nothing, and its leaves get replicas.
"""

from __future__ import annotations

import time

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import (
    Location,
    Locations,
    Survival,
    policy_survival,
    survival_of,
    weakest,
    writable_survival,
)
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe

MAX_SURVIVALS = 256
STALE_S = 5.0
"""After a disk turned out to be full, no stripe is opened for this long, unless the view of the members changes."""


class StripeJudge:
    """The verdicts of one store. They are kept while the topology stays the same."""

    def __init__(self, cluster: Cluster, policy: Redundancy, write_quorum: int) -> None:
        self._cluster = cluster
        self._policy = policy
        self._losses = min(policy.parity, write_quorum - 1)
        self._topology: Topology | None = None
        self._required = Survival(0, 0, 0)
        self._is_writable = False
        self._survivals: dict[tuple[frozenset[Location], ...], Survival] = {}
        """The failures that a stripe survives, by its locations. Small clusters have few of these."""
        self._stale: tuple[Topology | None, float] = None, 0.0
        """A view of the members that lacks a full disk, and until when it is distrusted."""

    def may_open(self, topology: Topology) -> bool:
        """Return whether a new stripe would be durable, and have a disk for each block."""
        stale_topology, stale_until = self._stale
        is_stale = time.monotonic() < stale_until and topology == stale_topology
        self._update(topology)
        return self._is_writable and not is_stale

    def distrust(self, topology: Topology) -> None:
        """Note that a stripe had no room, although this view of the members promised it.

        A full disk becomes known by gossip. Until then, each further stripe would be written and given up too.
        """
        self._stale = topology, time.monotonic() + STALE_S

    def survival_if_durable(self, topology: Topology, stripe: Stripe, locations: Locations) -> Survival | None:
        """Return what a stripe survives, or None if that is less than a write must."""
        self._update(topology)
        key = tuple(map(frozenset, locations))
        if (survival := self._survivals.get(key)) is None:
            survival = survival_of(topology, stripe.policy, locations)
            if len(self._survivals) < MAX_SURVIVALS:
                self._survivals[key] = survival
        return survival if survival.covers(self._required) else None

    def _update(self, topology: Topology) -> None:
        if topology == self._topology:
            return
        self._topology = topology
        self._survivals.clear()
        required = weakest([policy_survival(topology, self._policy), Survival(self._losses, self._losses, 0)])
        # A member that is down lowers no promise, although the placement may already exclude it. 4+2 survives a node
        # on three members. With one of them dead, a stripe on the other two is not durable, and replicas are written.
        nodes = self._losses if self._cluster.down_members() else required.nodes
        self._required = required._replace(disks=self._losses, nodes=nodes)
        possible = writable_survival(topology, self._policy)
        self._is_writable = possible.covers(self._required._replace(disks=self._policy.parity))
