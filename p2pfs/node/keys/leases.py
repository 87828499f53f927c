"""Recalls the leases under which gateways cache credentials and bucket settings (Gray and Cheriton, 1989)."""

from __future__ import annotations

from p2pfs import green
from p2pfs.core.auth.revocations import KEY_LEASE_S
from p2pfs.core.protocol import wire
from p2pfs.node import gateway_child
from p2pfs.node.members.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.node.members.peer_client import PeerClient
from p2pfs.store.age_clock import since_boot_s

CLOCK_RATE_MARGIN = 1.01


class Leases:
    """A lease begins with a linearizable read, so a gateway that is cut off gets no new one."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._readers: dict[str, float] = {}

    def note_reader(self, id: str) -> None:
        """Note that a node gets a read index here. It may have just joined, or may have been forgotten."""
        self._readers[id] = since_boot_s()

    def end_own(self) -> list[str]:
        """End the leases of this node's gateways, even of hung ones, and return the nodes that may have others."""
        gateway_child.outdate_caches()
        since_s = since_boot_s() - KEY_LEASE_S * CLOCK_RATE_MARGIN
        self._readers = {id: at_s for id, at_s in self._readers.items() if at_s > since_s}
        return sorted({*self._readers, *(member.id for member in self._cluster.members())})

    def recall(self, lease_s: float) -> None:
        """Return once no gateway relies on a read from before this call: all nodes have said so, or the time is up."""
        def ask(peer: PeerClient) -> list[str]:
            response = peer.call("probe", lambda it: it.request("RECALL", first_byte_s=wait_s), wait_s)
            return list(map(str, wire.parse_json(response, list)))

        expiry_s, wait_s = since_boot_s() + lease_s * CLOCK_RATE_MARGIN, min(lease_s, QUERY_TIMEOUT_S)
        confirmed = {self._cluster.id: self.end_own(), **self._cluster.ask_peers(ask, wait_s).results}
        if any(id not in confirmed for holders in confirmed.values() for id in holders):
            while (left_s := expiry_s - since_boot_s()) > 0:
                green.sleep(max(left_s, 0.001))
