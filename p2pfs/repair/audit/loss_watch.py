"""Watches for blocks that a peer or this node has lost, so that the audit need not ask about every block regularly."""

import logging
from collections.abc import Callable, Collection
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.affected_shards import parse_shards
from p2pfs.repair.verbs import REPAIR_STATE
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

ROUND_S = 5.0
"""The least time in which all peers are asked once."""
STEP_S = 1.0
"""The least time between two requests, and between two local checks."""
TIMEOUT_S = 2.0


class _Report(NamedTuple):
    missing: set[int]
    lost: set[int]
    """Those of the shards in which the peer may miss more than the blocks of recent writes."""


_NOTHING, _EVERYTHING = _Report(set(), set()), _Report(set(range(SHARDS)), set(range(SHARDS)))


class LossWatch(Worker):
    """Asks the peers in turn in which shards they miss blocks (HEALTH), and collects the block index's corrections."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, on_local_loss: Callable[[Collection[int]], None],
        on_peer_loss: Callable[[set[int], set[int]], None],
    ) -> None:
        """The callbacks get the affected shards, a peer's as in `_Report`, and must not block."""
        super().__init__("loss-watch")
        self._local = local
        self._cluster = cluster
        self._on_local_loss = on_local_loss
        self._on_peer_loss = on_peer_loss
        self._stuck: set[str] = set()
        self._reported: dict[str, _Report] = {}
        self._idle: set[str] = set()
        self._turn = 0
        self._add_loop("local", self._check_local, STEP_S, [local.changes])
        self._add_loop("peers", self._ask_next, ROUND_S, [cluster.changes])

    @property
    def stuck(self) -> dict[str, set[int]]:
        """The peers whose repair makes no progress, with the shards in which they miss blocks."""
        return {id: it.missing for id, it in self._reported.items() if id in self._stuck}

    def are_peers_busy(self) -> bool:
        """Return whether some peer has not said that its clients leave it idle."""
        return not self._idle.issuperset(self._reported) or (not self._turn and bool(self._cluster.live_peers()))

    def _check_local(self) -> green.Idle:
        if shards := self._local.store.take_changed_shards(only_losses=True):
            self._on_local_loss(shards)
        return green.Idle(STEP_S)

    def _ask_next(self) -> green.Pause:
        peers = self._cluster.live_peers()
        self._reported = {it.member.id: self._reported.get(it.member.id, _NOTHING) for it in peers}
        if not peers:
            return green.Idle(ROUND_S)
        self._turn += 1
        peer = peers[self._turn % len(peers)]
        try:
            report = self._ask(peer)
        except errors.P2pfsError as error:
            log.debug("%s does not report its missing blocks: %s", peer.member.name, error)
        else:
            before, self._reported[peer.member.id] = self._reported[peer.member.id], report
            missing, lost = report.missing - before.missing, report.lost - before.lost
            if missing or lost:  # a shard that was found short is rechecked until it is repaired
                self._on_peer_loss(missing | lost, lost)
        return max(STEP_S, ROUND_S / len(peers))

    def _ask(self, peer: PeerClient) -> _Report:
        if peer.member.fault:  # it fetches nothing, and so reports nothing as missing
            self._idle.add(peer.member.id)
            return _EVERYTHING
        state = peer.call("probe", lambda it: it.call(REPAIR_STATE, None), TIMEOUT_S)
        (self._stuck.add if state.is_stuck else self._stuck.discard)(peer.member.id)
        (self._idle.discard if state.is_busy else self._idle.add)(peer.member.id)
        return _Report(parse_shards(state.missing_shards), parse_shards(state.lost_shards))
