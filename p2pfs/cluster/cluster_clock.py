"""Maintains the cluster time: polls the members' clocks and saves a checkpoint to disk.

The rules are in `cluster/cluster_time.py`.
"""

import logging
import math
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.cluster_time import PRECISION_MS, Checkpoint, ClusterTime
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks import age_clock
from p2pfs.formats.problems import Problem
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

TICK_S = 1.0
MAX_TICK_S = 10.0
"""A longer step of the monotonic clock does not count as uptime: the process was frozen, or that clock is wrong."""
POLL_S_PER_MEMBER = 3.0
"""Polling interval per member, so that a node's request rate does not depend on the cluster size."""
RETRY_S_PER_MEMBER = 0.25
"""Polling interval per member while the time is unconfirmed, or after a membership change."""
SPACING_S = 0.005
"""Delay between the requests of one round, since each may need a TLS handshake."""
RESPONSE_TIMEOUT_S = PRECISION_MS / 1000
SAVE_S = 1800.0
"""Checkpoint interval: half the jump that a single node accepts, so that a crash and reboot do not count as a jump."""


class ClusterClock(Worker):
    """A node's view of the cluster time. Only `stop` and the methods that poll the members block."""

    def __init__(self, cluster: Cluster, saved: Checkpoint | None, save: Callable[[Checkpoint], None]) -> None:
        """`saved` is None for a new node. `save` may raise P2pfsError."""
        super().__init__("clock")
        self._cluster = cluster
        self._save = save
        self._time = ClusterTime(cluster.membership.me.name, saved or Checkpoint(_wall_ms()))
        self._uptime_s, self._monotonic_s = 0.0, time.monotonic()
        self._polling = green.Semaphore(1)
        self._requests: dict[str, green.Greenlet] = {}
        self._polled_at = -math.inf
        self._polled: tuple[int, set[str]] = (0, set())
        """The number of members and the ids of the live peers, as of the last round."""
        self._own_offset = 0
        self._now_offset = _wall_ms()
        self.went_back = green.Signal()
        """Notified when `now_ms` has stepped back."""
        self._add_loop("poll", self._tick, wakes_on=[cluster.changes])
        self._add_loop("save", self._checkpoint)

    def stop(self) -> None:
        """Stop polling, and save the checkpoint."""
        super().stop()
        self._checkpoint()

    # --- the time ------------------------------------------------------------------------------------

    def confirmed_ms(self) -> int | None:
        """Return the time to use for decisions that destroy data, or None if it is unconfirmed and they must wait."""
        return self._time.confirmed_ms(self._uptime_ms(), _wall_ms())

    def require_ms(self) -> int:
        """Like `confirmed_ms`, but polls the members if necessary. Raises Unready, with advice, instead of None."""
        self.refresh()
        confirmed_ms = self.confirmed_ms()
        if confirmed_ms is None:
            raise errors.Unready(self._time.unconfirmed_reason())
        return confirmed_ms

    def stamp_ms(self) -> int:
        """Return the time to record as the start of an age or retention. If unconfirmed, the latest plausible time."""
        return self._time.stamp_ms(self._uptime_ms(), _wall_ms())

    def object_stamp_ms(self) -> int:
        """Like `stamp_ms`, for buckets. Raises Unready while the time may be wrong by over a year."""
        self.refresh()
        if self._time.is_far_off:
            raise errors.Unready(self._time.unconfirmed_reason())
        return self.stamp_ms()

    def now_ms(self) -> int:
        """Return the best estimate, for ordering and display: the confirmed time, or else this node's clock."""
        return self.confirmed_ms() or _wall_ms()

    def problems(self) -> list[Problem]:
        """Report large skew, and a clock jump that has not been accepted yet."""
        return self._time.problems()

    def refresh(self) -> None:
        """Poll the members now, unless the time is confirmed and this node's clock has not jumped since."""
        if self._is_in_doubt():
            with self._polling:
                if self._is_in_doubt():
                    self._poll()

    def jump_consequence(self) -> str:
        """Poll if necessary, and return what `accept_jump` would mean, or "" if there is nothing to accept."""
        self.refresh()
        return self._time.jump_consequence(_wall_ms())

    def accept_jump(self) -> None:
        """Trust a single node's clock without the rest of the wait, and poll."""
        with self._polling:
            self._time.accept_jump()
            self._poll()
        self._checkpoint()

    # --- reading the clocks --------------------------------------------------------------------------

    def _uptime_ms(self) -> int:
        now_s = time.monotonic()
        self._uptime_s += min(now_s - self._monotonic_s, MAX_TICK_S)
        self._monotonic_s = now_s
        return int(self._uptime_s * 1000)

    def _has_jumped(self) -> bool:
        return abs(_wall_ms() - self._uptime_ms() - self._own_offset) > PRECISION_MS

    def _is_in_doubt(self) -> bool:
        return not self._time.is_confirmed or self._has_jumped()

    def _members(self) -> tuple[int, set[str]]:
        cluster = self._cluster
        # A node whose seeds have not answered yet is not alone.
        return 2 if cluster.is_undiscovered else self._voices(), {peer.member.id for peer in cluster.live_peers()}

    def _voices(self) -> int:
        """Return the number of members of whose clocks a majority must agree."""
        return self._cluster.size - len(self._cluster.away)

    def _tick(self) -> green.Pause:
        members = self._members()
        is_urgent = not self._time.is_confirmed or members != self._polled
        interval_s = members[0] * (RETRY_S_PER_MEMBER if is_urgent else POLL_S_PER_MEMBER)
        if self._has_jumped() or time.monotonic() >= self._polled_at + interval_s:
            with self._polling:
                self._poll()
        return green.Idle(TICK_S, POLL_S_PER_MEMBER) if members[0] == 1 and self._time.is_confirmed else TICK_S

    def _poll(self) -> None:
        members, was_confirmed = self._members(), self._time.is_confirmed
        offsets = self._read_peers()
        uptime_ms, wall_ms = self._uptime_ms(), _wall_ms()
        self._time.observe(uptime_ms, wall_ms, offsets, max(members[0], self._voices()))
        self._polled_at, self._polled, self._own_offset = time.monotonic(), members, wall_ms - uptime_ms
        previous, self._now_offset = self._now_offset, self.now_ms() - uptime_ms
        if self._now_offset < previous - PRECISION_MS:
            self.went_back.notify()
        confirmed_ms = self.confirmed_ms()
        age_clock.set_cluster_time(None if confirmed_ms is None else confirmed_ms * 1_000_000, is_alone=members[0] == 1)
        if confirmed_ms is None and was_confirmed:
            log.warning("the time is not confirmed any more: %s", self._time.unconfirmed_reason())

    def _read_peers(self) -> dict[str, int]:
        """Return the clock offsets of the peers that respond in time, by name. Skips peers with a pending request."""
        offsets: dict[str, int] = {}

        def read(peer: PeerClient) -> None:
            try:
                offset = peer.fetch_time_ms() - self._uptime_ms()
            except errors.P2pfsError as error:
                log.debug("cannot read the clock of %s: %s", peer.member.name, error)
                return
            name = peer.member.name
            offsets[f"{name} ({peer.member.id})" if name in offsets else name] = offset

        self._requests = {id: request for id, request in self._requests.items() if not request.dead}
        tasks = []
        for peer in self._cluster.live_peers():
            if peer.member.id not in self._requests:
                tasks.append(self._group.spawn(f"read-{peer.member.name}", read, peer))
                self._requests[peer.member.id] = tasks[-1]
                green.sleep(SPACING_S)
        if tasks:
            green.wait(tasks, RESPONSE_TIMEOUT_S)
        return dict(offsets)

    def _checkpoint(self) -> float:
        try:
            self._save(self._time.checkpoint(self._uptime_ms()))
        except errors.P2pfsError as error:
            log.warning("cannot save the time; after a restart, expiry may pause for longer: %s", error)
        return SAVE_S


def _wall_ms() -> int:
    return int(time.time() * 1000)
