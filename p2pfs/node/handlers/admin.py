"""Handles the operator requests AUDIT, SCRUB, GC, DRAIN, FORGET and REVOKE (docs/PROTOCOL.md)."""

from __future__ import annotations

import time
from typing import Any

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.swim.member import Member
from p2pfs.core.swim.revocation import ID, MAX_IDS
from p2pfs.net.server import Session
from p2pfs.node.handlers.services import Services
from p2pfs.node.repair.audit_report import AuditRequest
from p2pfs.node.repair.resync_queue import NOTHING, Amount
from p2pfs.node.transfer.progress import Work, reporting

DRAINING = "draining"
"""Key in the catalog's notes. Its value is `yes` while this node drains, so that a restart resumes the drain."""
STEP_S = 0.2
HAND_OVER_S = 2.0
"""Interval between checks that the other members have the pins of a draining node."""
CHECK_S = 1.0


def read_flags(body: bytes, *known: str) -> dict[str, bool]:
    """Parse a JSON body of boolean flags; an absent flag is false. Raises UsageError, ProtocolError."""
    given = wire.parse_json(body, dict)
    for key, value in given.items():
        if key not in known or not isinstance(value, bool):
            raise errors.UsageError(
                f"invalid option {key!r} = {value!r}: the options are {', '.join(known)}, each true or false"
            )
    return {key: given.get(key, False) for key in known}


class Waiting(Work):
    """Waits for the audit on behalf of a client. A disconnect ends the wait, but not the audit."""

    def __init__(self, services: Services) -> None:
        super().__init__()
        self._audit = services.audit

    def for_pass(self, request: AuditRequest) -> None:
        """Block until the requested audit pass has finished."""
        while not request.done.wait(STEP_S):
            self.check()

    def for_repair(self) -> None:
        """Block until resync has fetched everything it currently can."""
        while not self._audit.repair.is_idle:
            green.sleep(STEP_S)
            self.check()

    def progress(self) -> dict[str, Any]:
        """Return the body of a progress PART."""
        audit = self._audit
        return {
            "phase": audit.phase or "repair", "done": audit.done, "total": audit.total,
            "fetched_bytes": audit.repair.fetched_bytes, "left_bytes": audit.figures.missing_bytes,
        }


def audit(services: Services, session: Session, line: Line) -> None:
    """AUDIT: start a pass now. With `wait`, respond once its findings are repaired as far as possible."""
    is_waiting = read_flags(session.body(), "wait")["wait"]
    audit, repair = services.audit, services.audit.repair
    before = Amount(repair.fetched_blocks, repair.fetched_bytes)
    request = audit.run()
    report = audit.report
    if is_waiting:
        waiting = Waiting(services)
        with reporting(session, waiting.progress, waiting.fail):
            waiting.for_pass(request)
            waiting.for_repair()
            # Run a second pass: a block fetched here may now be dropped elsewhere, and vice versa.
            again = audit.run(is_walk=False)
            waiting.for_pass(again)
            waiting.for_repair()
        report = request.report
        given_up = again.report.given_up
        report.given_up = report.given_up.plus(given_up.blocks, given_up.bytes)
        report.fetched = Amount(repair.fetched_blocks - before.blocks, repair.fetched_bytes - before.bytes)
    figures = audit.figures
    session.reply(wire.dump_json(report.to_wire() | {
        "missing_blocks": figures.missing_blocks, "missing_bytes": figures.missing_bytes, "is_done": is_waiting,
    }))


def scrub(services: Services, session: Session, line: Line) -> None:
    """SCRUB: read and hash every block on this node now.

    The response has the final result only with `wait`. A client disconnect does not stop the scrub.
    """
    is_waiting = read_flags(session.body(), "wait")["wait"]
    run = services.scrub.run_now()
    if is_waiting:
        client = Work()
        with reporting(session, run.progress, client.fail):
            while not run.over.wait(CHECK_S):
                client.check()
    session.reply(wire.dump_json(run.result()))


def gc(services: Services, session: Session, line: Line) -> None:
    """GC: run audit passes until garbage collection is complete, and report what was collected."""
    is_dry = read_flags(session.body(), "dry_run")["dry_run"]
    waiting = Waiting(services)
    collected = NOTHING
    with reporting(session, waiting.progress, waiting.fail):
        while True:
            request = services.audit.run(is_dry=is_dry)
            waiting.for_pass(request)
            report = request.report
            collected = collected.plus(report.collected.blocks, report.collected.bytes)
            if is_dry or not report.is_cut:
                break
    session.reply(wire.dump_json({
        "collected_blocks": collected.blocks, "collected_bytes": collected.bytes,
        "waiting_blocks": report.waiting.blocks, "waiting_bytes": report.waiting.bytes,
        "held_up": report.held_up, "dry_run": is_dry,
    }))


def drain(services: Services, session: Session, line: Line) -> None:
    """DRAIN: hand this node's shards over to the others. With `wait`, respond once they hold all of its data."""
    flags = read_flags(session.body(), "wait", "cancel")
    membership, replicated_catalog = services.cluster.membership, services.replicated_catalog
    is_wanted = not flags["cancel"]
    if is_wanted and not membership.me.drains:
        require_others(services)
    replicated_catalog.run(replicated_catalog.catalog.remember, DRAINING, "yes" if is_wanted else "no")
    membership.drain(is_wanted)
    services.cluster.changed()
    answer = _look(services)
    if flags["wait"]:
        waiting = Waiting(services)
        with reporting(session, lambda: _left(services), waiting.fail):
            # Respond with the check that ended the wait: in a busy cluster, another one might see a store in flight.
            while answer["is_draining"] and not answer["is_drained"]:
                green.sleep(HAND_OVER_S if services.audit.is_drained else STEP_S)
                waiting.check()
                answer = _look(services)
    session.reply(wire.dump_json(answer))


def _look(services: Services) -> dict[str, Any]:
    """Return the drain's progress. The remainder is sampled when `is_drained` starts, before it queries peers."""
    left = _left(services)
    is_over = is_drained(services)
    is_draining = services.cluster.membership.me.drains
    return {
        "is_draining": is_draining, "is_drained": is_draining and is_over, **left,
        **({} if is_draining and not is_over else {"waits_for": ""}),
    }


def is_drained(services: Services) -> bool:
    """Report whether this node can leave the cluster.

    That requires its blocks to be on their owners, its pins to be on a write quorum of other nodes, and the node not to
    be a voter. Queries the peers, which takes a few seconds at most.
    """
    copies = services.cluster.limited(services.config.cluster.write_quorum)
    return services.audit.is_drained and not _is_voter(services) and services.anti_entropy.is_known_elsewhere(copies)


def _is_voter(services: Services) -> bool:
    return services.cluster.id in services.ledger.status().voters


def await_drained(services: Services, seconds: float) -> bool:
    """Wait about `seconds` for `is_drained`. Returns False immediately if the node is not draining."""
    end = time.monotonic() + seconds
    while services.cluster.membership.me.drains and time.monotonic() < end:
        if is_drained(services):
            return True
        green.sleep(STEP_S)
    return False


def _left(services: Services) -> dict[str, Any]:
    left = services.audit.surplus
    return {"left_blocks": left.blocks, "left_bytes": left.bytes, "waits_for": _waits_for(services)}


def _waits_for(services: Services) -> str:
    """Describe what the drain is waiting for, such as members that do not hold its blocks yet, and why."""
    audit, cluster = services.audit, services.cluster
    if audit.is_drained:
        return "the leader to remove it from the voters" if _is_voter(services) else "other members to receive all pins"
    reasons = []
    for id, blocks in sorted(audit.lacking.items(), key=lambda item: cluster.name_of(item[0])):
        member = cluster.member(id)
        if not member.is_reachable:
            why = "dead"
        elif member.fault:
            why = "its disk accepts no writes"
        else:
            why = "fetching them" if member.has_room(wire.MAX_BLOCK) else "no free space"
        reasons.append(f"{member.name} to hold {blocks} block{'' if blocks == 1 else 's'} ({why})")
    return ", ".join(reasons)


def require_others(services: Services) -> None:
    """Raise TooFewNodes if the remaining members could not hold the configured number of replicas."""
    cluster = services.cluster
    others = [
        member.name for member in cluster.members()
        if member.state == "alive" and not member.drains and member.id != cluster.id and member.capacity
    ]
    wanted = cluster.limited(services.config.cluster.replicas)
    if len(others) < wanted:
        raise errors.TooFewNodes(
            f"{wanted} replicas are required and {len(others)} other members would remain to hold them "
            f"({', '.join(others) or 'none'}); add a node first, or lower [cluster] replicas on every node"
        )


def forget(services: Services, session: Session, line: Line) -> None:
    """FORGET: remove a dead member from the membership table of every node."""
    member = find_member(services, line.args[0])
    services.gossip.forget(member.id)
    session.reply(wire.dump_json({"id": member.id, "name": member.name}))


def find_member(services: Services, text: str) -> Member:
    """Return the member with this ID or name. Raises NotFound, or UsageError if the name is ambiguous."""
    found = _called(services, text)
    if not found:
        names = ", ".join(member.name for member in services.cluster.members())
        raise errors.NotFound(f"no member is called {text[:80]!r}; there are: {names}")
    if len(found) > 1:
        dead = [member for member in found if member.state == "dead"]
        if len(dead) != 1:
            raise _several(text, found)
        found = dead
    return found[0]


def _called(services: Services, text: str) -> list[Member]:
    members = services.cluster.members()
    return [it for it in members if it.id == text] or [it for it in members if it.name == text]


def _several(text: str, found: list[Member]) -> errors.UsageError:
    ids = ", ".join(f"{member.id} ({member.state})" for member in found)
    return errors.UsageError(f"several members are called {text[:80]!r}; name one by its id: {ids}")


def revoke(services: Services, session: Session, line: Line) -> None:
    """REVOKE: revoke an ID. By the time of the response, it is in force here and on every member not in `untold`."""
    cluster = services.cluster
    id, name = _who(services, line.args[0])
    if id == cluster.id:
        raise errors.Refused(f"{name} is this node itself; ask another node of the cluster to revoke it")
    revoked = cluster.membership.revoked
    if id not in revoked and len(revoked) >= MAX_IDS:
        raise errors.Refused(f"{MAX_IDS} ids are revoked already; replace the cluster's secret (docs/SECURITY.md)")
    untold = services.gossip.revoke(id)
    session.reply(wire.dump_json({"id": id, "name": name, "untold": sorted(member.name for member in untold)}))


def _who(services: Services, text: str) -> tuple[str, str]:
    """Resolve a member, or any other ID, to (ID, name). Raises NotFound, or UsageError if the name is ambiguous."""
    found = _called(services, text)
    if len(found) > 1:
        raise _several(text, found)
    if found:
        return found[0].id, found[0].name
    if ID.fullmatch(text):
        return text, ""
    names = ", ".join(member.name for member in services.cluster.members())
    raise errors.NotFound(f"no member is called {text[:80]!r}, and it is not a node id; members: {names}")
