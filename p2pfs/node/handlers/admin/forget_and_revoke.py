"""Handles FORGET and REVOKE, which remove a dead member and shut out an ID."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.swim.revocation import ID, MAX_IDS
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import ambiguous_name_error, find_member, matching_members
from p2pfs.node.services import Services


def forget(services: Services, session: Session, line: Line) -> None:
    """FORGET: remove a dead member from the membership table of every node."""
    member = find_member(services, line.args[0], prefers_dead=True)
    services.gossip.forget(member.id)
    session.reply(wire.dump_json({"id": member.id, "name": member.name}))


def revoke(services: Services, session: Session, line: Line) -> None:
    """REVOKE: revoke an ID. By the time of the response, it is in force here and on every member not in `unnotified`.
    """
    cluster = services.cluster
    id, name = _resolve_id(services, line.args[0])
    if id == cluster.id:
        raise errors.Refused(f"{name} is this node itself; ask another node of the cluster to revoke it")
    revoked = cluster.membership.revoked
    if id not in revoked and len(revoked) >= MAX_IDS:
        raise errors.Refused(f"{MAX_IDS} ids are revoked already; replace the cluster's secret (docs/SECURITY.md)")
    unnotified = services.gossip.revoke(id)
    session.reply(wire.dump_json({"id": id, "name": name, "untold": sorted(member.name for member in unnotified)}))


def _resolve_id(services: Services, text: str) -> tuple[str, str]:
    """Resolve a member, or any other ID, to (ID, name). Raises NotFound, or UsageError if the name is ambiguous."""
    matches = matching_members(services, text)
    if len(matches) > 1:
        raise ambiguous_name_error(text, matches)
    if matches:
        return matches[0].id, matches[0].name
    if ID.fullmatch(text):
        return text, ""
    names = ", ".join(member.name for member in services.cluster.members())
    raise errors.NotFound(f"no member is called {text[:80]!r}, and it is not a node id; members: {names}")
