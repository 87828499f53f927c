"""Decides whether this node may call a version the newest (docs/internals/CATALOG.md#is-it-the-newest).

**Invariant.** Each store is pushed to every member. So a node that has once had all records misses none, until it
stalls, or some member's state changes. After such a *doubt* it must sync again before it answers for a name.

**Race.** A and B acknowledge a store, and A dies before its push reaches C. C sees A's state change, syncs with B, and
has the version. Until C notices anything, it answers with the one before: the failure detector bounds that time.
"""

import math
import time
from collections.abc import Callable, Set
from contextvars import ContextVar

from p2pfs import errors, green
from p2pfs.catalog.anti_entropy import JOIN_POLL_S, AntiEntropy
from p2pfs.catalog.verbs import CUT_OFF, OFFLINE, Knowledge
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.net.handler_session import Session, handles

CATCH_UP_S = 3.0
"""How long a request waits for syncs."""
DISCOVERY_S = 5.0
"""For so long after its start, a node waits for members that it has not reached yet."""

_is_offline = ContextVar("is_offline", default=False)
"""Whether the client of this connection's greenlet takes the newest version that is known."""


class Freshness:
    """Knows which members this node has heard, and whether that is enough."""

    def __init__(self, anti_entropy: AntiEntropy, cluster: Cluster, write_quorum: Callable[[], int]) -> None:
        self._anti_entropy, self._cluster, self._write_quorum = anti_entropy, cluster, write_quorum
        self._started_at = time.monotonic()
        self._circumstances: object = None
        self._doubted_at = -math.inf
        """When a request first saw the present circumstances."""
        self._is_current = False

    # --- the newest version of a name ------------------------------------------------------------------

    def require_current(self) -> None:
        """Call this before saying what is the newest. Raises Unavailable if this node may have missed a store."""
        if _is_offline.get():
            return
        if unheard := self._catch_up(is_patient=True):
            raise errors.Unavailable(
                f"this node may have missed a newer version, which {self._names(unheard)} may know, {CUT_OFF}; "
                "--offline takes the newest that it knows"
            )

    def catch_up(self) -> None:
        """Get what this node has missed, as far as members answer. Writes go on without the others."""
        self._catch_up(is_patient=False)

    @handles(OFFLINE, admits_limited=True)
    def _go_offline(self, session: Session, request: None) -> Knowledge:
        _is_offline.set(True)
        if not (unheard := self._catch_up(is_patient=False)):
            return Knowledge(is_current=True)
        # One member alone acknowledges nothing, so the one that has been silent for longest does not count.
        seen = self._anti_entropy.watermarks.snapshot()
        until_ms = sorted(seen.get(id, 0) for id in unheard)[: self._quorum()][-1]
        return Knowledge(is_current=False, until=until_ms / 1000 or None)

    def _catch_up(self, is_patient: bool) -> Set[str]:
        """Sync if there is a doubt. Returns the members that may still know more, or nothing if the node is current."""
        since = self._doubt()
        if self._is_current:
            return set()
        circumstances = self._circumstances
        self._sync(since, is_patient)
        unheard = self._unheard_since(since) & {member.id for member in self._cluster.essential_members()}
        if self._cluster.has_lost_members and self._cluster.is_undiscovered:
            return {""}
        if self._could_acknowledge(unheard) and not self._is_dead_minority(unheard):
            return unheard
        self._is_current = self._circumstances == circumstances
        return set()

    def _doubt(self) -> float:
        """Notice a new doubt. Returns since when a sync must have begun to count, by the monotonic clock."""
        cluster, catalog = self._cluster, self._anti_entropy.replicated_catalog.catalog
        may_miss_pushes = cluster.may_miss_pushes
        circumstances = cluster.generation, cluster.membership.interruptions(), catalog.quarantined, may_miss_pushes
        if circumstances != self._circumstances or may_miss_pushes:
            self._circumstances, self._doubted_at, self._is_current = circumstances, time.monotonic(), False
        return self._doubted_at

    def _sync(self, since: float, is_patient: bool) -> None:
        """Return as soon as enough members were heard, or there is nobody left to ask."""
        anti_entropy, begin = self._anti_entropy, time.monotonic()
        while self._could_acknowledge(unheard := self._unheard_since(since)):
            tasks = [
                anti_entropy.begin_sync(peer) for peer in self._cluster.live_peers()
                if peer.member.id in unheard and not anti_entropy.has_failed_since(peer.member.id, begin)
            ]
            left_s = begin + CATCH_UP_S - time.monotonic()
            is_starting = is_patient and time.monotonic() < self._started_at + DISCOVERY_S
            if left_s <= 0 or not (tasks or is_starting):
                return
            if tasks:
                green.wait(tasks, left_s, 1)
            else:
                green.sleep(JOIN_POLL_S)

    def _unheard_since(self, since: float) -> set[str]:
        others = {member.id for member in self._cluster.members()} - self._cluster.away - {self._cluster.id}
        return {id for id in others if not self._anti_entropy.has_pulled_since(id, since)}

    def _is_dead_minority(self, unheard: Set[str]) -> bool:
        """A large cluster goes on serving names with two members down. If those still run, it is they who are away."""
        cluster = self._cluster
        is_minority = 2 * len(unheard) < len(cluster.essential_members())
        return is_minority and unheard.isdisjoint(cluster.reachable_ids())

    # --- a name that this node lacks -------------------------------------------------------------------

    def missing_witnesses(self) -> Set[str]:
        """Return the members that are unheard of, if they are so many that they alone could have acknowledged a pin."""
        cluster = self._cluster
        heard = {peer.member.id for peer in cluster.live_peers() if self._anti_entropy.has_heard(peer.member.id)}
        unheard = {member.id for member in cluster.members()} - heard - cluster.away - {cluster.id}
        return unheard if self._could_acknowledge(unheard) else set()

    def require_witnesses(self) -> None:
        """Call this after `AntiEntropy.catch_up`, before saying that a pin does not exist. Raises Unavailable."""
        if unheard := self.missing_witnesses():
            raise errors.Unavailable(
                f"the members that answer do not know it, but {self._names(unheard)} may, {CUT_OFF}"
            )

    def _could_acknowledge(self, ids: Set[str]) -> bool:
        staying = {member.id for member in self._cluster.essential_members() if not member.drains}
        if staying and staying <= ids:  # a single one needs no other for its quorum
            return True
        return len(ids) >= self._quorum()

    def _quorum(self) -> int:
        """A pin with two replicas is acknowledged by two members, even if the quorum is higher."""
        return self._cluster.cap_by_members(min(2, self._write_quorum()))

    def _names(self, ids: Set[str]) -> str:
        return self._cluster.names(ids) or "its former members"
