"""Limits the space that conversions take before the old layout gives it back, so that stores go on meanwhile."""

from __future__ import annotations

import time

from p2pfs.core.capacity import usable_bytes
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.repair.audit_schedule import SHORT_WALK_S
from p2pfs.node.handlers.health import node_health, query_health
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.space_status import coded_layout, node_spaces

MAX_WAIT_S = 1800.0
"""Surplus copies that stay for longer than this are not waited for."""


class ConversionBudget:
    """Grants half of the space that was free when the last surplus copy had gone, to all coordinators together."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._reserved: dict[Redundancy, tuple[int, float]] = {}
        """For each policy, the bytes of content that must still fit, and when that was decided."""
        self._left: dict[Redundancy, int] = {}

    def begin_pass(self) -> None:
        """Measure the free space again when it is next needed."""
        self._left.clear()

    def left_bytes(self, policy: Redundancy) -> int:
        """Return how many bytes of leaves this pass may still put into new stripes."""
        if policy not in self._left:
            self._left[policy] = self._measure(policy)
        return self._left[policy]

    def set_left(self, policy: Redundancy, left_bytes: int) -> None:
        """Record what a conversion has not used."""
        self._left[policy] = left_bytes

    def _measure(self, policy: Redundancy) -> int:
        services, now = self._services, time.monotonic()
        reports = [node_health(services), *query_health(services.cluster.live_peers()).values()]
        nodes = node_spaces(services, [disk for it in reports for disk in it.disks])
        layout = coded_layout(services, policy)
        fits = services.local.run(usable_bytes, nodes, layout) if layout else 0
        is_freeing = not services.audit.covers_removals or any(it.temporary_bytes for it in reports)
        is_freeing |= not all(it.is_current for it in reports)  # they may not have counted theirs yet
        if policy not in self._reserved or not is_freeing or now > self._reserved[policy][1] + MAX_WAIT_S:
            self._reserved[policy] = fits // 2, now
        left = fits - self._reserved[policy][0]
        # A round that adds little would renew the surplus copies, and so keep them from being dropped.
        if is_freeing and left < fits // 4:
            services.audit.count_removals(SHORT_WALK_S)  # only a walk finds the replicas that are no longer needed
            return 0
        return max(1, left // min(len(reports), max(1, services.conversions.backlog.records)))
