"""The horizon: a time such that every write that relies on an older copy is in the live set.

A write relies on the copies that it has written or renewed, and nothing shows that until its pin or row arrives. So
the node asks every member when its oldest such write began, and waits until the audit has seen the records of all the
writes that have ended. If the oldest began at 10:00, a copy that was last renewed at 9:59 is needed only for what the
live set says (docs/internals/REMOVAL.md).
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.repair.audit_schedule import RETRY_S, AuditSchedule
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.transfer.block_leases import lease_s
from p2pfs.node.transfer.replicate import Replicator
from p2pfs.node.worker import Worker
from p2pfs.store import age_clock

log = logging.getLogger(__name__)

POLL_S = 0.2
PAUSE_S = 2.0
"""The least time between two advances, each of which asks all members."""


class Horizon(Worker):
    """It advances only on request. The passing of time proves nothing."""

    def __init__(
        self, cluster: Cluster, anti_entropy: AntiEntropy, refresh_ledger: Callable[[], None], schedule: AuditSchedule,
        replicator: Replicator, grace_s: Callable[[], float],
    ) -> None:
        super().__init__("horizon")
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._refresh_ledger = refresh_ledger
        self._schedule = schedule
        self._replicator = replicator
        self._grace_s = grace_s
        self._since_boot_ns: int | None = None
        self.cutoff_at = -math.inf
        """The horizon on the monotonic clock."""
        self._placement: object = None
        """The placement when the last attempt to advance began."""
        self._wanted = green.Event()
        self._add_loop("worker", self._step)

    @property
    def cutoff_ns(self) -> int:
        """The horizon as an age token."""
        return 0 if self._since_boot_ns is None else age_clock.earliest_stamp_ns(self._since_boot_ns)

    @property
    def covers_placement(self) -> bool:
        """Whether the live set has the writes that ended before the placement changed, as far as members could tell."""
        return self._placement is self._cluster.placement

    def request(self) -> None:
        """Have it advance soon. This does not block."""
        self._wanted.set()

    def _step(self) -> float:
        self._wanted.wait()
        self._wanted.clear()
        if self.advance():
            return PAUSE_S
        self.request()
        return RETRY_S

    def runs_store_begun_by(self, at: float) -> bool:
        """Return whether this node is running a store that had begun by this time on the monotonic clock."""
        return time.monotonic() - self._replicator.oldest_store_s() < at

    def advance(self) -> bool:
        """Ask the members, and wait until the audit has seen the pins of their finished writes. Returns if it could."""
        now_ns, now, placement = age_clock.since_boot_ns(), time.monotonic(), self._cluster.placement
        age_s, is_complete = self._relied_s(), True
        try:
            age_s = max(age_s, self._catch_up())
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            is_complete = False
        caught_up_at = time.monotonic()
        while not self._schedule.covers_pins_up_to(caught_up_at):
            green.sleep(POLL_S)
        self._placement = placement  # even after a failure, or one broken member would hold up every drain
        if is_complete and now - age_s > self.cutoff_at:
            self.cutoff_at, self._since_boot_ns = now - age_s, now_ns - int(1e9 * age_s)
        return is_complete

    def oldest_write_ns(self) -> int | None:
        """Ask the members, and return the oldest age token on which a write may rely; None if no write runs."""
        now_ns, age_s = age_clock.since_boot_ns(), self._relied_s()
        return age_clock.earliest_stamp_ns(now_ns - int(1e9 * age_s)) if age_s else None

    def _relied_s(self) -> float:
        """A member that does not say may only be frozen. It confirms its writes again if that lasts for a lease."""
        answers = self._cluster.query_peers(_parse_relied_s, "HEALTH").results
        others = (it.id for it in self._cluster.members() if it.id != self._cluster.id)
        return max([self._replicator.relied_s(), *(answers.get(id, lease_s(self._grace_s())) for id in others)])

    def _catch_up(self) -> float:
        """Return how far to stay behind for members whose disk takes no records. They count as dead."""
        dead = {it.name for it in self._cluster.dead_members()}
        broken = {it.name for it in self._cluster.members() if it.fault}
        unsynced = self._anti_entropy.sync_all().keys() - dead
        if failed := unsynced - broken:
            raise errors.Unready(f"the catalog could not be compared with {', '.join(sorted(failed))}")
        self._refresh_ledger()
        return lease_s(self._grace_s()) if unsynced else 0.0


def _parse_relied_s(body: bytes) -> float:
    age_s = wire.parse_json(body, dict).get("relied_s")
    if not isinstance(age_s, int | float) or not 0 <= age_s < 1e9:
        raise errors.ProtocolError("the member is too old to say which writes it has not committed")
    return age_s
