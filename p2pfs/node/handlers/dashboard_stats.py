"""Handles SHARDS and TRAFFIC, the data for cluster charts. The node queries its peers with a short timeout."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TypeVar

from p2pfs import errors, green
from p2pfs.core.placement import SHARDS
from p2pfs.core.protocol.wire import Line
from p2pfs.core.status import dashboard_stats
from p2pfs.core.status.node_shortage import find_shortage
from p2pfs.net.server import Session
from p2pfs.node.handlers.disk_status import needed_replicas
from p2pfs.node.handlers.services import Services
from p2pfs.node.members.peer_client import PeerClient

PEER_TIMEOUT_S = 2.0

T = TypeVar("T")


def shards(services: Services, session: Session, line: Line) -> None:
    """SHARDS: return the state of each shard as one character."""
    results = [services.audit.shards]
    if stripes := services.audit.stripes.counts_by_shard:
        states = {shard: dashboard_stats.stripe_shard_state(counts) for shard, counts in stripes.items()}
        results.append("".join(states.get(shard, dashboard_stats.UNKNOWN) for shard in range(SHARDS)))
    shortage = None
    if is_cluster_scope(line):
        reported, unresponsive = query_peers(services, line.verb.name, dashboard_stats.parse_shards)
        results += reported
        shortage = find_shortage(services.cluster.members(), unresponsive, needed_replicas(services))
    merged = dashboard_stats.merge_shard_maps(results)
    if shortage is not None:  # no shard is fully replicated then, even before the audits have recounted
        merged = merged.replace(dashboard_stats.HEALTHY, dashboard_stats.DEGRADED)
    session.reply(merged.encode("ascii"))


def traffic(services: Services, session: Session, line: Line) -> None:
    """TRAFFIC: return the traffic of the last hour."""
    results = [services.traffic.samples()]
    if is_cluster_scope(line):
        results += query_peers(services, line.verb.name, dashboard_stats.parse_traffic)[0]
    session.reply(dashboard_stats.traffic_to_wire(dashboard_stats.sum_traffic(results)))


def is_cluster_scope(line: Line) -> bool:
    """Report whether the request's scope is the cluster rather than this node. Raises UsageError."""
    scope: str = line.args[0]
    if scope not in ("node", "cluster"):
        raise errors.UsageError(f"{line.verb.name} is about the node or the cluster, not {scope[:40]!r}")
    return scope == "cluster"


def query_peers(
    services: Services, verb: str, parse: Callable[[bytes], T], scope: str = "node"
) -> tuple[list[T], set[str]]:
    """Query all live peers, and return their responses and the IDs of those that did not respond.

    A peer that does not know the verb appears in neither.
    """
    results: list[T] = []
    peers = services.cluster.live_peers()
    unresponsive = {peer.member.id for peer in peers}

    def query(peer: PeerClient) -> None:
        with contextlib.suppress(errors.P2pfsError):
            with contextlib.suppress(errors.UnknownVerb):
                body = peer.call(
                    "probe", lambda it: it.request(verb, scope, first_byte_s=PEER_TIMEOUT_S), PEER_TIMEOUT_S
                )
                results.append(parse(body))
            unresponsive.remove(peer.member.id)

    group = green.Group("stats")
    try:
        for peer in peers:
            group.spawn(f"{verb}-{peer.member.name}", query, peer)
        group.join(PEER_TIMEOUT_S)
    finally:
        group.close()
    return results, unresponsive
