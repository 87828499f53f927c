"""Limits the space that conversions take before the old layout gives it back, so that stores go on meanwhile."""

from __future__ import annotations

import time
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.repair.audit_schedule import SHORT_WALK_S
from p2pfs.core.status.capacity import usable_bytes
from p2pfs.node.services import Services
from p2pfs.node.status.free_space import coded_layout, node_spaces
from p2pfs.node.status.health import all_reports

MAX_WAIT_S = 1800.0
"""Surplus copies that stay for longer than this are not waited for."""


class Demand(NamedTuple):
    """A kind of conversion."""

    policy: Redundancy
    has_old_parity: bool
    """Whether it replaces stripes, whose parity is garbage and comes back only after `gc_grace`."""


class ConversionBudget:
    """Grants half of the free space, to all coordinators together.

    A conversion from replicas frees more than it takes, so that half is measured again whenever they have gone.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._reserved: dict[Demand, tuple[int, float]] = {}
        """The bytes of content that must still fit, and when that was decided."""
        self._left: dict[Demand, int] = {}

    def reset(self) -> None:
        """Start afresh, because nothing is left to convert."""
        self._reserved.clear()

    def begin_pass(self) -> None:
        """Measure the free space again when it is next needed."""
        self._left.clear()

    def take(self, demand: Demand) -> int:
        """Return how many bytes of leaves may go into new stripes. Call `give_back` afterwards. Raises NoSpace."""
        if demand not in self._left:
            self._left[demand] = self._measure(demand)
        if self._left[demand] > 0:
            return self._left[demand]
        if demand.has_old_parity:
            raise errors.NoSpace(
                "it leaves the rest of the free space to stores; add space, or wait until the old parity is collected "
                "after [storage] gc_grace"
            )
        raise errors.NoSpace("the surplus copies of what is converted have yet to be dropped")

    def give_back(self, demand: Demand, left_bytes: int) -> None:
        """Record what a conversion has not used."""
        self._left[demand] = left_bytes

    def _measure(self, demand: Demand) -> int:
        services, now = self._services, time.monotonic()
        reports = all_reports(services)
        nodes = node_spaces(services, [disk for it in reports for disk in it.disks])
        layout = coded_layout(services, demand.policy)
        fits = services.local.run(usable_bytes, nodes, layout) if layout else 0
        # A member that is not current may not have counted its surplus copies yet.
        is_freeing = any(it.temporary_bytes or not it.is_current for it in reports)
        is_freeing |= services.audit.backlog.schedule.may_free_replicas
        reserved, since = self._reserved.setdefault(demand, (fits // 2, now))
        if not demand.has_old_parity and (not is_freeing or now > since + MAX_WAIT_S):
            reserved, _ = self._reserved[demand] = fits // 2, now
        # A round that adds little would renew the surplus copies, and so keep them from being dropped.
        if fits - reserved < fits // 4:
            services.audit.count_removals(SHORT_WALK_S)  # only a walk finds the replicas that are no longer needed
            return 0
        return max(1, (fits - reserved) // min(len(reports), max(1, services.conversions.backlog.records)))
