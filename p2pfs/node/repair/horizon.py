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
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.core.placement import Placement
from p2pfs.core.protocol import wire
from p2pfs.core.repair.audit_schedule import RETRY_S
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.meta.gc_roots import Basis, GcRoots
from p2pfs.node.repair.backlog import Backlog
from p2pfs.node.repair.live_set import LiveSet
from p2pfs.node.transfer.block_leases import lease_s
from p2pfs.node.transfer.replicate import Replicator
from p2pfs.node.worker import Worker
from p2pfs.store import age_clock

log = logging.getLogger(__name__)

POLL_S = 0.2
PAUSE_S = 2.0
"""The least time between two advances, each of which asks all members."""


class _Cutoff(NamedTuple):
    """A horizon on two clocks, and the catalog and ledger whose records it vouches for."""

    basis: Basis
    at: float
    since_boot_ns: int


class Horizon(Worker):
    """It advances only on request, or for a drain. The passing of time proves nothing."""

    def __init__(
        self, cluster: Cluster, anti_entropy: AntiEntropy, gc_roots: GcRoots, live_set: LiveSet, backlog: Backlog,
        replicator: Replicator, grace_s: Callable[[], float],
    ) -> None:
        super().__init__("horizon")
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._gc_roots = gc_roots
        self._live_set = live_set
        self._backlog = backlog
        self._replicator = replicator
        self._grace_s = grace_s
        self._cutoff: _Cutoff | None = None
        self._covered: tuple[Placement, Basis] | None = None
        self.ledger_error = ""
        """Why the last attempt could not catch up with the Raft leader."""
        self._wanted = green.Event()
        self._add_loop("worker", self._step)

    def _valid_cutoff(self) -> _Cutoff | None:
        """A catalog or ledger that is being rebuilt lacks old records too, and so does a walk of it."""
        return self._cutoff if self._cutoff and self._cutoff.basis == self._gc_roots.basis else None

    @property
    def cutoff_at(self) -> float:
        """The horizon on the monotonic clock."""
        return cutoff.at if (cutoff := self._valid_cutoff()) else -math.inf

    @property
    def cutoff_ns(self) -> int:
        """The horizon as an age token."""
        return age_clock.earliest_stamp_ns(cutoff.since_boot_ns) if (cutoff := self._valid_cutoff()) else 0

    @property
    def covers_placement(self) -> bool:
        """Whether the live set has the writes that ended before the placement changed, as far as members could tell."""
        return self._covered == (self._cluster.placement, self._gc_roots.basis)

    def request(self) -> None:
        """Have it advance soon. This does not block."""
        self._wanted.set()

    def _step(self) -> float:
        if not self._cluster.is_draining:
            self._wanted.wait()
        elif self.covers_placement and not self._wanted.wait(PAUSE_S):
            return 0.0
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
        now_ns, now = age_clock.since_boot_ns(), time.monotonic()
        placement, basis = self._cluster.placement, self._gc_roots.basis
        age_s = max(self._relied_s(), self._sync_catalog())
        try:
            self._gc_roots.catch_up()
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            self.ledger_error = str(error)
            return False
        self.ledger_error = ""
        self._await_audit()
        if self._live_set.is_outdated:
            self._backlog.walk_again()
            self._await_audit()
        self._covered = placement, basis  # even without some catalog, or one broken member would hold up every drain
        if basis != self._gc_roots.basis or math.isinf(age_s):
            return False
        if now - age_s > self.cutoff_at:
            self._cutoff = _Cutoff(basis, now - age_s, now_ns - int(1e9 * age_s))
        return True

    def _await_audit(self) -> None:
        now = time.monotonic()
        while not self._backlog.schedule.covers_pins_up_to(now):
            green.sleep(POLL_S)

    def oldest_write_ns(self) -> int | None:
        """Ask the members, and return the oldest age token on which a write may rely; None if no write runs."""
        now_ns, age_s = age_clock.since_boot_ns(), self._relied_s()
        return age_clock.earliest_stamp_ns(now_ns - int(1e9 * age_s)) if age_s else None

    def _relied_s(self) -> float:
        """A member that does not say may only be frozen. It confirms its writes again if that lasts for a lease."""
        answers = self._cluster.query_peers(_parse_relied_s, "HEALTH").results
        others = (it.id for it in self._cluster.members() if it.id != self._cluster.id)
        return max([self._replicator.relied_s(), *(answers.get(id, lease_s(self._grace_s())) for id in others)])

    def _sync_catalog(self) -> float:
        """Return how far to stay behind: a lease for a member whose disk has failed, for ever after other failures."""
        dead = {it.name for it in self._cluster.dead_members()}
        broken = {it.name for it in self._cluster.members() if it.fault}
        unsynced = self._anti_entropy.sync_all().keys() - dead
        if failed := unsynced - broken:
            log.info("surplus copies have to wait for a sync of the catalog with %s", ", ".join(sorted(failed)))
            return math.inf
        return lease_s(self._grace_s()) if unsynced else 0.0


def _parse_relied_s(body: bytes) -> float:
    age_s = wire.parse_json(body, dict).get("relied_s")
    if not isinstance(age_s, int | float) or not 0 <= age_s < 1e9:
        raise errors.ProtocolError("the member is too old to say which writes it has not committed")
    return age_s
