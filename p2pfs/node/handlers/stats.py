"""Handles SHARDS and TRAFFIC, the data for cluster charts. The node queries its peers with a short timeout."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TypeVar

from p2pfs import errors, green
from p2pfs.core import stats
from p2pfs.core.node_shortage import find_shortage
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.services import Services
from p2pfs.node.members.peer import Peer

ASK_S = 2.0

T = TypeVar("T")


def shards(services: Services, session: Session, line: Line) -> None:
    """SHARDS: return the state of each shard as one character."""
    found = [services.audit.shards]
    shortage = None
    if is_about_all(line):
        told, silent = ask_all(services, line.verb.name, stats.parse_shards)
        found += told
        shortage = find_shortage(services.cluster.members(), silent, services.config.cluster.replicas)
    merged = stats.worst(found)
    if shortage is not None:  # no shard is fully replicated then, even before the audits have recounted
        merged = merged.replace(stats.WHOLE, stats.BELOW)
    session.reply(merged.encode("ascii"))


def traffic(services: Services, session: Session, line: Line) -> None:
    """TRAFFIC: return the traffic of the last hour."""
    found = [services.traffic.hour()]
    if is_about_all(line):
        found += ask_all(services, line.verb.name, stats.parse_traffic)[0]
    session.reply(stats.traffic_to_wire(stats.add_up(found)))


def is_about_all(line: Line) -> bool:
    """Report whether the request's scope is the cluster rather than this node. Raises UsageError."""
    scope: str = line.args[0]
    if scope not in ("node", "cluster"):
        raise errors.UsageError(f"{line.verb.name} is about the node or the cluster, not {scope[:40]!r}")
    return scope == "cluster"


def ask_all(services: Services, verb: str, parse: Callable[[bytes], T]) -> tuple[list[T], set[str]]:
    """Query all live peers, and return their responses and the IDs of those that did not respond.

    A peer that does not know the verb appears in neither.
    """
    found: list[T] = []
    peers = services.cluster.live_peers()
    silent = {peer.member.id for peer in peers}

    def ask(peer: Peer) -> None:
        with contextlib.suppress(errors.P2pfsError):
            with contextlib.suppress(errors.UnknownVerb):
                body = peer.call("probe", lambda it: it.request(verb, "node", first_byte_s=ASK_S), ASK_S)
                found.append(parse(body))
            silent.remove(peer.member.id)

    group = green.Group("glance")
    try:
        for peer in peers:
            group.spawn(f"{verb}-{peer.member.name}", ask, peer)
        group.join(ASK_S)
    finally:
        group.close()
    return found, silent
