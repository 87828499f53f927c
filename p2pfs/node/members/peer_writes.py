"""Asks the other members about their running writes, for the horizon."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.protocol import wire
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.peer_client import PeerClient


class Writes(NamedTuple):
    """A member's answer."""

    relied_s: float | None = None
    """For how long its oldest uncommitted write has relied on its copies."""
    places_caller: bool = False
    """Whether its writes may still put copies on this node."""
    borrowed_s: float | None = None
    """For how long its oldest snapshot or rename has been running, if it has one."""


def ask_writes(cluster: Cluster, timeout_s: float) -> dict[str, Writes | None]:
    """Return the answer of each other member by id, or None if it gave none."""
    def ask(peer: PeerClient) -> Writes:
        body = peer.call("probe", lambda it: it.request("HEALTH", first_byte_s=timeout_s), timeout_s)
        fields = wire.parse_json(body, dict)
        ages = fields.get("relied_s"), fields.get("borrowed_s")
        if not all(it is None or (isinstance(it, int | float) and 0 <= it < 1e9) for it in ages):
            raise errors.ProtocolError("relied_s and borrowed_s must be durations")
        return Writes(ages[0], bool(fields.get("places_caller")), ages[1])

    answers = cluster.ask_peers(ask, timeout_s).results
    return {it.id: answers.get(it.id) for it in cluster.members() if it.id != cluster.id}
