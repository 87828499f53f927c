"""Finds the time up to which no store relies on a copy that it has written or renewed (docs/internals/PARITY.md).

A store counts on such copies until its pin says where the blocks belong. Without asking anyone, that is known to be
over after two intervals of renewal. While space is short, the node asks the members instead.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.repair.audit_schedule import AuditSchedule
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.peer_client import PeerClient
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.transfer.block_leases import interval_s
from p2pfs.store import age_clock

log = logging.getLogger(__name__)

TIMEOUT_S = 2.0
COMMIT_S = 3.0
"""The time that a gateway gets to commit an object after the store of its content has ended."""
POLL_S = 0.2


class StoreHorizon:
    """`advance` moves the cutoff up to the start of the oldest store that is still running."""

    def __init__(
        self, cluster: Cluster, anti_entropy: AntiEntropy, refresh_ledger: Callable[[], None], schedule: AuditSchedule,
        oldest_store_s: Callable[[], float], grace_s: Callable[[], float],
    ) -> None:
        """`oldest_store_s` returns for how long this node's oldest store has been running."""
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._refresh_ledger = refresh_ledger
        self._schedule = schedule
        self._oldest_store_s = oldest_store_s
        self._grace_s = grace_s
        self._proven_ns = 0

    def cutoff_ns(self) -> int:
        """Return the age token up to which no store, and no stripe that is unknown here, relies on a copy."""
        ended_ns = age_clock.now_ns() - int(2e9 * interval_s(self._grace_s()))
        return max(self._proven_ns, min(ended_ns, self.known_stripes_ns()))

    def known_stripes_ns(self) -> int:
        """Return the age token up to which this node has indexed the stripes for which a copy was renewed.

        A member renews the blocks of a stripe before it drops its surplus. That may be before their pin arrives here.
        """
        lag_s = self._schedule.pins_lag_s(time.monotonic()) + COMMIT_S
        return int(max(0.0, age_clock.now_ns() - 1e9 * lag_s))

    def runs_store_begun_by(self, at: float) -> bool:
        """Return whether this node is running a store that had begun by this time on the monotonic clock."""
        return time.monotonic() - self._oldest_store_s() < at

    def advance(self) -> bool:
        """Ask the members, and wait until the audit has seen the pins of their finished stores. Returns if it could."""
        try:
            horizon_ns = self._oldest_start_ns()
            green.sleep(COMMIT_S)
            self._catch_up()
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            return False
        caught_up_at = time.monotonic()
        while not self._schedule.covers_pins_up_to(caught_up_at):
            green.sleep(POLL_S)
        self._proven_ns = max(self._proven_ns, horizon_ns)
        return True

    def _oldest_start_ns(self) -> int:
        now_ns, ages = age_clock.now_ns(), [self._oldest_store_s()]
        green.run_all("oldest-store", [functools.partial(_ask, it, ages) for it in self._cluster.live_peers()])
        return now_ns - int(1e9 * max(ages))

    def _catch_up(self) -> None:
        dead = {it.name for it in self._cluster.dead_members()}
        if failed := self._anti_entropy.sync_all().keys() - dead:
            raise errors.Unready(f"the catalog could not be compared with {', '.join(sorted(failed))}")
        self._refresh_ledger()


def _ask(peer: PeerClient, ages: list[float]) -> None:
    age_s = wire.parse_json(peer.call("probe", lambda it: it.request("HEALTH"), TIMEOUT_S), dict).get("oldest_store_s")
    if not isinstance(age_s, int | float) or not 0 <= age_s < 1e9:
        raise errors.Unready(f"{peer.member.name} is too old to say which stores it is running")
    ages.append(age_s)
