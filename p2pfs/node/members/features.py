"""Finds the members that lack a feature: by their versions, or else by the trial requests that old versions need."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.core.features import Feature
from p2pfs.node.members.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.node.members.peer_client import PeerClient

TRIAL_TIMEOUT_S = 5.0
_TRIALS: dict[Feature, Callable[[PeerClient], object]] = {
    Feature.PARITY: lambda peer: peer.locate("check", []),
    Feature.PIN_EXPIRY: lambda peer: peer.call(
        "probe", lambda it: it.request("ROOM", "node", first_byte_s=QUERY_TIMEOUT_S), QUERY_TIMEOUT_S
    ),
}
"""Requests that raise UnknownVerb on a node without the feature. Features since 0.3 need none."""


class Support(NamedTuple):
    """The members that are not known to have a feature, by name."""

    older: list[str]
    unknown: list[str]


def find_support(cluster: Cluster, feature: Feature, skips_avoided: bool = False) -> Support:
    """Send the trial request to the reachable members whose versions leave it open, once after each of their starts."""
    peers = [cluster.peer(it.id) for it in cluster.members() if it.id != cluster.id]
    due = [
        peer.member.id for peer in peers if peer.needs_trial(feature) and peer.member.is_reachable
        and not (skips_avoided and cluster.is_avoided(peer.member.id))
    ]
    responses = cluster.ask_peers(_TRIALS[feature], TRIAL_TIMEOUT_S, due)
    for id in responses.older.union(responses.results):
        cluster.peer(id).note_support(feature, id in responses.results)
    return Support(*([it.member.name for it in peers if it.supports(feature) is state] for state in (False, None)))
