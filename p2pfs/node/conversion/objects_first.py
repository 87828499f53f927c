"""Makes the conversion of pins wait for that of objects.

A snapshot takes over the stripes of its objects. In the other order its stripes would run across objects, each of which
would then have too little of a stripe to take it over, and be stored a second time. Only space depends on this order.
"""

from __future__ import annotations

import contextlib

from p2pfs import errors
from p2pfs.node.services import Services
from p2pfs.node.status.health import query_health


class ObjectsFirst:
    """Objects that become pending during the wait do not prolong it, nor do those of a member that is stuck."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._last_seq = 0
        """The ledger's last change when the wait began."""

    def may_code_pins(self) -> bool:
        """Return whether the wait is over, and if so, let the index catch up with the new stripes. Raises Unready."""
        services = self._services
        with contextlib.suppress(errors.P2pfsError):  # pins do not need the ledger
            services.proposer.refresh()
        self._last_seq = self._last_seq or services.raft_node.complete_up_to
        if self._is_converting():
            return False
        self._last_seq = 0
        services.stripes.loader.await_index()
        return True

    def _is_converting(self) -> bool:
        services, topology = self._services, self._services.stripes.exchange.topology()
        backlogs = {id: it.conversions for id, it in query_health(services.cluster).items()}
        backlogs[services.cluster.id] = services.conversions.backlog
        working = {id for id, it in backlogs.items() if not it.waits_for}
        return any(
            it.row and it.row.seq <= self._last_seq and topology.coordinator(it.pin.cid.shard) in working
            for it in services.conversions.objects()
        )
