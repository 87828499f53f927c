"""The horizon: a time such that every write that relies on an older copy is in the live set.

A write relies on the copies that it has written or renewed, and nothing shows that until its pin or row arrives. So
the node asks every member when its oldest such write began, and waits until the audit has seen the records of all the
writes that have ended. If the oldest began at 10:00, a copy that was last renewed at 9:59 is needed only for what the
live set says (docs/internals/REMOVAL.md).
"""

import logging
import math
import time
from collections.abc import Callable, Mapping

from p2pfs import errors, green
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.content.block_leases import lease_s
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.expired_maps import ExpiredMaps
from p2pfs.disks import age_clock
from p2pfs.repair.audit.audit_schedule import RETRY_S
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark.live_set import LiveSet
from p2pfs.repair.verbs import REPAIR_STATE, RepairState
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

POLL_S = 0.2
GOSSIP_S = 0.5
PAUSE_S = 2.0
"""The least time between two advances, each of which asks all members."""
PATIENCE_S = 10.0
"""How long garbage collection and drains wait for an answer without which they cannot go on."""


class Horizon(Worker):
    """The worker that advances the horizon, on request or for a drain. The passing of time proves nothing."""

    def __init__(
        self, cluster: Cluster, anti_entropy: AntiEntropy, gc_roots: GcRoots, live_set: LiveSet, backlog: Backlog,
        replicator: Replicator, expired_maps: ExpiredMaps, config: Callable[[], Config],
    ) -> None:
        super().__init__("horizon")
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._gc_roots = gc_roots
        self._live_set = live_set
        self._backlog = backlog
        self._replicator = replicator
        self._expired_maps = expired_maps
        self._config = config
        self._since_boot_ns: int | None = None
        self.cutoff_at = -math.inf
        """The horizon on the monotonic clock."""
        self._vouched: object = None
        """The `LiveSet.version` when the last advance began."""
        self._covered: object = None
        self.unsynced: list[str] = []
        """The names of the members whose pins the live set may lack although it `covers_placement`."""
        self.waits_for = ""
        """What kept the last attempt from covering the placement."""
        self._is_wanted = False
        self._requested = green.Signal()
        self._add_loop("worker", self._step, wakes_on=[self._requested])

    @property
    def cutoff_ns(self) -> int:
        """The horizon as an age token. It allows a removal only while it `covers_walk`."""
        return 0 if self._since_boot_ns is None else age_clock.earliest_stamp_ns(self._since_boot_ns)

    @property
    def covers_walk(self) -> bool:
        """Whether it has advanced since the last walk.

        A walk may lack old records too: it may see a pin's old name removed and not yet the new one, or read a ledger
        that is being rebuilt. The next advance brings those.
        """
        return self._vouched == self._live_set.version

    @property
    def covers_placement(self) -> bool:
        """Whether the live set has the writes that ended before the placement changed, as far as members could tell."""
        return self._covered == (self._cluster.placement, self._live_set.version)

    def progress(self) -> str:
        """Return what holds it back."""
        return self.waits_for and f"waits for {self.waits_for}"

    def request(self) -> None:
        """Have it advance soon. This does not block."""
        self._is_wanted = True
        self._requested.notify()

    def _step(self) -> green.Pause:
        if not self._is_wanted and not self._cluster.is_draining:
            return green.Idle()
        if not self._is_wanted and self.covers_placement and not self.unsynced:
            return green.Idle(max_s=POLL_S)
        self._is_wanted = False
        if self.advance():
            return PAUSE_S
        self.request()
        return RETRY_S

    def runs_store_begun_by(self, at: float) -> bool:
        """Return whether this node is running a store that had begun by this time on the monotonic clock."""
        return time.monotonic() - self._replicator.oldest_store_s() < at

    def advance(self, patience_s: float = math.inf) -> bool:
        """Move the horizon up to the oldest write that runs on any member. Returns whether that was possible.

        `patience_s` limits the wait for the audit, whose walk may take hours or keep failing.
        """
        deadline = time.monotonic() + patience_s
        if not self._await_current_walk(deadline):
            return False
        now_ns, now = age_clock.since_boot_ns(), time.monotonic()
        placement, version, is_draining = self._cluster.placement, self._live_set.version, self._cluster.is_draining
        writes = self._ask_until_drain_is_known() if is_draining else ask_writes(self._cluster, QUERY_TIMEOUT_S)
        age_s, failures = self._oldest_write_s(writes), self._anti_entropy.sync_all()
        unpulled = {id for id in failures if not self._anti_entropy.has_pulled_since(id, now)}
        unsynced = [it for it in self._cluster.members() if it.id in failures and it.id not in self._cluster.away]
        try:
            self._gc_roots.catch_up()
            if not self._await_audit(deadline):
                return False
            if is_draining:  # it may end without any removal, which would do this
                self._live_set.checks.verify()
                if not self.covers_placement and self._expired_maps.still_needed(is_leaving=True):
                    self.waits_for = "the replicas of blocks that only the parity of removed content protects"
                    return False
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            self.waits_for = f"the catalog and the ledger: {error}"
            return False
        self.waits_for = ""
        if is_draining and (unaware := self._unaware(writes)):
            silent = [id for id in unaware if writes.get(id) is None]
            action = "answer this node" if silent else "hear of the drain"
            self.waits_for = f"{self._cluster.names(silent or unaware)} to {action}"
            return False
        unheard = [it for it in unsynced if it.id in unpulled]
        may_pass = self._may_pass(unsynced, unheard)
        self._covered = placement, version
        self.unsynced = sorted(it.name for it in (unheard if may_pass else unsynced))
        if not may_pass:
            log.info("surplus copies have to wait for the pins of %s", ", ".join(self.unsynced))
            return False
        age_s = max(age_s, self._lease_s * bool(unpulled))
        if now - age_s > self.cutoff_at:
            self.cutoff_at, self._since_boot_ns = now - age_s, now_ns - int(1e9 * age_s)
        self._vouched = version
        return True

    def oldest_write_ns(self) -> int | None:
        """Return the oldest age token on which a write of any member may rely, or None if no write runs.

        Raises Unready unless all members answer that are not dead.
        """
        now_ns, writes = age_clock.since_boot_ns(), ask_writes(self._cluster, PATIENCE_S)
        if silent := [id for id, it in writes.items() if it is None and not self._cluster.is_dead(id)]:
            raise errors.Unready(f"{self._cluster.names(silent)} did not say which writes are running")
        age_s = self._oldest_write_s(writes)
        return age_clock.earliest_stamp_ns(now_ns - int(1e9 * age_s)) if age_s else None

    @property
    def _lease_s(self) -> float:
        return lease_s(self._config().storage.gc_grace)

    def _oldest_write_s(self, writes: Mapping[str, RepairState | None]) -> float:
        """A member that does not tell is given a lease. If its write takes longer, it checks its copies again."""
        ages = (self._lease_s if it is None or it.relied_s is None else it.relied_s for it in writes.values())
        return max([self._replicator.relied_s(), *ages])

    def _may_pass(self, unsynced: list[Member], unheard: list[Member]) -> bool:
        """Return whether the horizon may move without these members. The `unheard` ones have not sent their pins."""
        essential = {it.id for it in self._cluster.essential_members()}
        are_down = all(it.fault or not it.is_reachable for it in unheard)
        # A pin with two replicas is acknowledged by two members, even if the quorum is higher.
        are_few = len(unheard) < min(2, self._config().cluster.write_quorum)
        # A pin that only this node knows must reach every collector's majority before it leaves its blocks to others.
        are_told = len(unsynced) < 2 and not essential <= {it.id for it in unsynced}
        return are_down and are_few and are_told

    def _ask_until_drain_is_known(self) -> Mapping[str, RepairState | None]:
        """A member that has not heard of the drain may still end a write that counts on this node."""
        deadline = time.monotonic() + PATIENCE_S
        while self._unaware(writes := ask_writes(self._cluster, QUERY_TIMEOUT_S)) and time.monotonic() < deadline:
            green.sleep(GOSSIP_S)
        return writes

    def _unaware(self, writes: Mapping[str, RepairState | None]) -> list[str]:
        ids = (peer.member.id for peer in self._cluster.live_peers())
        return [id for id in ids if (it := writes.get(id)) is None or it.places_caller]

    def _await_current_walk(self, deadline: float) -> bool:
        """Wait until the live set is from a walk of the present catalog and ledger. Returns False at the deadline."""
        while self._live_set.is_outdated:
            if not self._await_audit(deadline):  # a walk may be due anyway
                return False
            if self._live_set.is_outdated:
                self._backlog.walk_again()
        return True

    def _await_audit(self, deadline: float) -> bool:
        now = time.monotonic()
        while not self._backlog.schedule.covers_pins_up_to(now):
            if time.monotonic() >= deadline:
                return False
            green.sleep(POLL_S)
        return True


# --- peer writes ---------------------------------------------------------------------------------------
# Asks the other members about their running writes, for the horizon.


def ask_writes(cluster: Cluster, timeout_s: float) -> dict[str, RepairState | None]:
    """Return the answer of each other member by id, or None if it gave none."""
    def ask(peer: PeerClient) -> RepairState:
        return peer.call("probe", lambda it: it.call(REPAIR_STATE, None, timeout_s), timeout_s)

    answers = cluster.ask_peers(ask, timeout_s).results
    return {it.id: answers.get(it.id) for it in cluster.members() if it.id != cluster.id}
