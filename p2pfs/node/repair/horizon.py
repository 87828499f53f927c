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
from p2pfs.config import Config
from p2pfs.core.placement import Placement
from p2pfs.core.protocol import wire
from p2pfs.core.repair.audit_schedule import RETRY_S
from p2pfs.node.members.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.node.members.peer_client import PeerClient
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
PATIENCE_S = 10.0
"""How long garbage collection waits for a member's answer, without which it has to walk again."""


class _Cutoff(NamedTuple):
    """A horizon on two clocks, and the catalog and ledger whose records it vouches for."""

    basis: Basis
    at: float
    since_boot_ns: int


class Horizon(Worker):
    """The worker that advances the horizon, on request or for a drain. The passing of time proves nothing."""

    def __init__(
        self, cluster: Cluster, anti_entropy: AntiEntropy, gc_roots: GcRoots, live_set: LiveSet, backlog: Backlog,
        replicator: Replicator, config: Callable[[], Config],
    ) -> None:
        super().__init__("horizon")
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._gc_roots = gc_roots
        self._live_set = live_set
        self._backlog = backlog
        self._replicator = replicator
        self._config = config
        self._cutoff: _Cutoff | None = None
        self._covered: tuple[Placement, Basis] | None = None
        self.unsynced: set[str] = set()
        """The names of the members whose pins the live set may lack although it `covers_placement`."""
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
        """Move the horizon up to the oldest write that runs on any member. Returns whether that was possible."""
        now_ns, now = age_clock.since_boot_ns(), time.monotonic()
        placement, basis = self._cluster.placement, self._gc_roots.basis
        # A silent member may be frozen in a write. If that lasts for a lease, it checks its copies again by itself.
        ages = [self._lease_s if it is None else it for it in self._ask_write_ages(QUERY_TIMEOUT_S).values()]
        unsynced, behind_s = self._sync_catalog()
        age_s = max(behind_s, *ages)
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
        self._covered, self.unsynced = (placement, basis), unsynced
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
        """Return the oldest age token on which a write of any member may rely, or None if no write runs.

        Raises Unready unless all members answer.
        """
        now_ns, ages = age_clock.since_boot_ns(), self._ask_write_ages(PATIENCE_S)
        if silent := [id for id, age_s in ages.items() if age_s is None]:
            raise errors.Unready(f"{self._cluster.names(silent)} did not say which writes are running")
        age_s = max(filter(None, ages.values()), default=0.0)
        return age_clock.earliest_stamp_ns(now_ns - int(1e9 * age_s)) if age_s else None

    @property
    def _lease_s(self) -> float:
        return lease_s(self._config().storage.gc_grace)

    def _ask_write_ages(self, timeout_s: float) -> dict[str, float | None]:
        """Return for how long each member's oldest uncommitted write has relied on its copies; None if it is silent.

        A version before 0.9 does not tell, and is given a lease.
        """
        def ask(peer: PeerClient) -> float:
            try:
                body = peer.call("probe", lambda it: it.request("HEALTH", first_byte_s=timeout_s), timeout_s)
            except errors.UnknownVerb:
                return self._lease_s
            age_s = wire.parse_json(body, dict).get("relied_s", self._lease_s)
            if not isinstance(age_s, int | float) or not 0 <= age_s < 1e9:
                raise errors.ProtocolError("relied_s must be a duration")
            return age_s

        ages = self._cluster.ask_peers(ask, timeout_s).results | {self._cluster.id: self._replicator.relied_s()}
        return {it.id: ages.get(it.id) for it in self._cluster.members()}

    def _sync_catalog(self) -> tuple[set[str], float]:
        """Sync with all members. Return the names of those whose pins may still be unknown, and how far to stay behind.

        Dead members and those with a failed disk cost a lease, if they are too few to hold every copy of a pin.
        """
        dead = {it.name for it in self._cluster.dead_members()}
        broken = {it.name for it in self._cluster.members() if it.fault} - dead  # they give records, and take none
        failed = self._anti_entropy.sync_all().keys()
        if (unsynced := failed - broken) - dead or len(unsynced) >= self._config().cluster.write_quorum:
            log.info("surplus copies have to wait for the pins of %s", ", ".join(sorted(unsynced)))
            return unsynced, math.inf
        return unsynced, self._lease_s if failed else 0.0
