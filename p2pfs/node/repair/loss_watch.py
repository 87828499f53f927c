"""Watches for blocks that a peer or this node has lost, so that the audit need not ask about every block regularly."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from p2pfs import errors
from p2pfs.core.audit_counts import AuditCounts
from p2pfs.core.json_records import decode
from p2pfs.core.placement import SHARDS
from p2pfs.core.protocol import wire
from p2pfs.core.repair.affected_shards import parse_shards
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.peer_client import PeerClient
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.worker import Worker

log = logging.getLogger(__name__)

ROUND_S = 5.0
"""The least time in which all peers are asked once."""
STEP_S = 1.0
"""The least time between two requests, and the interval of the local check."""
TIMEOUT_S = 2.0


class LossWatch(Worker):
    """Asks the peers in turn in which shards they miss blocks (HEALTH), and collects the block index's corrections."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, on_local_loss: Callable[[Collection[int]], None],
        on_peer_loss: Callable[[Collection[int]], None],
    ) -> None:
        """The callbacks get the affected shards, and must not block."""
        super().__init__("loss-watch")
        self._local = local
        self._cluster = cluster
        self._on_local_loss = on_local_loss
        self._on_peer_loss = on_peer_loss
        self._stuck: set[str] = set()
        self._reported: dict[str, set[int]] = {}
        self._turn = 0
        self._add_loop("local", self._check_local, delay_s=STEP_S)
        self._add_loop("peers", self._ask_next, delay_s=ROUND_S)

    @property
    def stuck(self) -> dict[str, set[int]]:
        """The peers whose repair makes no progress, with the shards in which they miss blocks."""
        return {id: shards for id, shards in self._reported.items() if id in self._stuck}

    def _check_local(self) -> float:
        if shards := self._local.store.take_changed_shards(only_losses=True):
            self._on_local_loss(shards)
        return STEP_S

    def _ask_next(self) -> float:
        peers = self._cluster.live_peers()
        self._reported = {it.member.id: self._reported.get(it.member.id, set()) for it in peers}
        if not peers:
            return ROUND_S
        self._turn += 1
        peer = peers[self._turn % len(peers)]
        try:
            shards = self._missing_shards(peer)
        except errors.P2pfsError as error:
            log.debug("%s does not report its missing blocks: %s", peer.member.name, error)
        else:
            before, self._reported[peer.member.id] = self._reported[peer.member.id], shards
            if shards - before:  # a shard that was found short is rechecked until it is repaired
                self._on_peer_loss(shards - before)
        return max(STEP_S, ROUND_S / len(peers))

    def _missing_shards(self, peer: PeerClient) -> set[int]:
        if peer.member.fault:  # it fetches nothing, and so reports nothing as missing
            return set(range(SHARDS))
        response = wire.parse_json(peer.call("probe", lambda it: it.request("HEALTH"), TIMEOUT_S), dict)
        (self._stuck.add if response.get("is_stuck") else self._stuck.discard)(peer.member.id)
        if "missing_shards" in response:
            return parse_shards(response["missing_shards"])
        # An older node does not say where.
        return set(range(SHARDS)) if decode(AuditCounts, response).missing_blocks else set()
