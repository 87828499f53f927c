"""Handles FORGET and REVOKE, which remove a member and shut out an ID, and IMPACT: what forgetting would cost."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.swim.revocation import ID, MAX_IDS
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.stripes.find_blocks import BATCH_SIZE, find_incomplete
from p2pfs.disks.set.registry import DRAINED
from p2pfs.ledger import ledger_gaps
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import find_member
from p2pfs.node.services import Services
from p2pfs.node.status.health import cluster_health
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line
from p2pfs.repair.gc_roots import ORIGIN

MAX_LISTED_FILES = 100


def forget(services: Services, session: Session, line: Line) -> None:
    """FORGET: remove a dead member from the membership table of every node."""
    member = find_member(services, line.args[0], prefers_dead=True)
    services.gossip.forget(member.id)
    services.metadata_copy.await_settings()
    session.reply(wire.dump_json({"id": member.id, "name": member.name}))


def revoke(services: Services, session: Session, line: Line) -> None:
    """REVOKE: revoke an ID. By the time of the response, a token works nowhere, and a certificate only on `untold`.
    """
    cluster = services.cluster
    id, name = _resolve_id(services, line.args[0])
    if id == cluster.id:
        raise errors.Refused(f"{name} is this node itself; ask another node of the cluster to revoke it")
    revoked = cluster.membership.revoked
    if id not in revoked and len(revoked) >= MAX_IDS:
        raise errors.Refused(f"{MAX_IDS} ids are revoked already; replace the secret (p2pfs-cli manual security)")
    untold = services.revoker.announce(id) if name else services.revoker.revoke_client(id)
    session.reply(wire.dump_json({"id": id, "name": name, "untold": untold}))


def _resolve_id(services: Services, text: str) -> tuple[str, str]:
    """Resolve a member, or any other ID, to (ID, name). Raises NotFound, or UsageError if the name is ambiguous."""
    with contextlib.suppress(errors.NotFound):
        member = find_member(services, text)
        return member.id, member.name
    if ID.fullmatch(text):
        return text, ""
    names = ", ".join(member.name for member in services.cluster.members())
    raise errors.NotFound(f"no member is called {text[:80]!r}, and it is not a node id; members: {names}")


def impact(services: Services, session: Session, line: Line) -> None:
    """IMPACT: respond with the warnings for `member`, or with the files that cannot be read without `disk`."""
    request, work = wire.parse_json(session.body(), dict), Work()
    with report_progress(session, dict, work.fail):
        match list(request.items()):
            case [("member", str(member))]:
                response = _of_member(services, member)
            case [("disk", str(disk))]:
                response = _of_disk(services, disk, work)
            case _:
                raise errors.UsageError("IMPACT takes either `member` or `disk`, a string")
    session.reply(wire.dump_json({"warnings": [], "since": None, "files": [], "file_count": 0} | response))


def _of_member(services: Services, text: str) -> dict[str, Any]:
    member, warnings, since = find_member(services, text, prefers_dead=True), [], None
    if absent := services.raft_cluster.majority_without(member.id):
        since_ms = services.raft_node.note_last_change()
        since = since_ms / 1000
        warnings.append(
            f"{ledger_gaps.loss_text(since_ms)}: most voters are away ({', '.join(absent)}), and may have changes "
            "that the others lack. Once they are forgotten, buckets open, but `status` is degraded and no garbage is "
            "collected until `p2pfs-cli ledger accept-loss`"
        )
    if member.state == "dead":
        health = cluster_health(services)
        if health.counts.silent_blocks or health.stripes.unreachable:
            warnings.append(f"some content is on no member that answers, and is lost if only {member.name} has it")
        elif health.unresponsive or not all(it.is_current and it.is_done_once for it in health.reports.values()):
            warnings.append(
                f"the audit has not yet shown whether only {member.name} has some content; keep its disks until "
                "`status` is healthy"
            )
    elif not warnings:
        raise errors.Refused(f"{member.name} is {member.state}; what only it has is known once it is dead")
    return {"warnings": warnings, "since": since}


def _of_disk(services: Services, name: str, work: Work) -> dict[str, Any]:
    """Look the blocks up now: the audits of the members may not have noticed the loss yet."""
    if services.local.run(services.disk_manager.disks.forgettable, name).mode == DRAINED:
        return {}
    unreadable = _unreadable(services, work)
    files = [
        {"cid": str(pin.cid), "name": f"{SCHEME * (pin.origin == ORIGIN)}{pin.name}"}
        for pin in islice(unreadable, MAX_LISTED_FILES)
    ]
    if not (count := len(files) + sum(1 for _ in unreadable)):
        return {}
    return {"files": files, "file_count": count, "warnings": [
        f"{count:,} file{'s' * (count > 1)} cannot be read from the disks and nodes that are left, and may need this "
        "disk. Do not erase it: `p2pfs-cli disk drain --cancel` takes it back"
    ]}


def _unreadable(services: Services, work: Work) -> Iterator[Pin]:
    for page in services.gc_roots.live(BATCH_SIZE):
        roots = list(dict.fromkeys(pin.cid for pin in page))
        if services.audit.live_set.is_indexed:  # to look for each file of a large store would take days
            roots = list(find_incomplete(services.stripes, roots, work.check, "index"))
        incomplete = find_incomplete(services.stripes, roots, work.check)
        yield from (pin for pin in page if pin.cid in incomplete)
