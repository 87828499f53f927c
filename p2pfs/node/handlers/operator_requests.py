"""Handles the operator requests AUDIT, SCRUB, GC, DRAIN, FORGET and REVOKE (docs/PROTOCOL.md)."""

from __future__ import annotations

import time
from typing import Any

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.status.duplicate_members import describe
from p2pfs.core.swim.member import Member
from p2pfs.core.swim.revocation import ID, MAX_IDS
from p2pfs.net.server import Session
from p2pfs.node.handlers.master_key_status import keys_needed_here
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.stripe_capacity import require_disks_for_stripes
from p2pfs.node.repair.audit_report import AuditRequest
from p2pfs.node.repair.resync_queue import ZERO_AMOUNT, Amount
from p2pfs.node.transfer.progress import Work, report_progress

DRAINING = "draining"
"""Key in the catalog's notes. Its value is `yes` while this node drains, so that a restart resumes the drain."""
POLL_S = 0.2
HANDOVER_POLL_S = 2.0
"""Interval between checks that the other members have the pins of a draining node."""
SCRUB_POLL_S = 1.0


def read_flags(body: bytes, *known: str) -> dict[str, bool]:
    """Parse a JSON body of boolean flags; an absent flag is false. Raises UsageError, ProtocolError."""
    options = wire.parse_json(body, dict)
    for key, value in options.items():
        if key not in known or not isinstance(value, bool):
            raise errors.UsageError(
                f"invalid option {key!r} = {value!r}: the options are {', '.join(known)}, each true or false"
            )
    return {key: options.get(key, False) for key in known}


class AuditWaiter(Work):
    """Waits for the audit on behalf of a client. A disconnect ends the wait, but not the audit."""

    def __init__(self, services: Services) -> None:
        super().__init__()
        self._audit = services.audit

    def wait_for_pass(self, request: AuditRequest) -> None:
        """Block until the requested audit pass has finished."""
        while not request.done.wait(POLL_S):
            self.check()

    def wait_for_repair(self) -> None:
        """Block until resync has fetched everything it currently can."""
        while not self._audit.resync.is_idle:
            green.sleep(POLL_S)
            self.check()

    def progress(self) -> dict[str, Any]:
        """Return the body of a progress PART."""
        audit = self._audit
        return {
            "phase": audit.phase or "repair", "done": audit.done, "total": audit.total,
            "fetched_bytes": audit.resync.fetched_bytes, "left_bytes": audit.counts.missing_bytes,
        }


def audit(services: Services, session: Session, line: Line) -> None:
    """AUDIT: start a pass now. With `wait`, respond once its findings are repaired as far as possible."""
    should_wait = read_flags(session.body(), "wait")["wait"]
    audit, repair = services.audit, services.audit.resync
    before = Amount(repair.fetched_blocks, repair.fetched_bytes)
    request = audit.run()
    report = audit.report
    if should_wait:
        waiter = AuditWaiter(services)
        with report_progress(session, waiter.progress, waiter.fail):
            waiter.wait_for_pass(request)
            waiter.wait_for_repair()
            # Run a second pass: a block fetched here may now be dropped elsewhere, and vice versa.
            second_pass = audit.run(is_walk=False)
            waiter.wait_for_pass(second_pass)
            waiter.wait_for_repair()
        report = request.report
        dropped = second_pass.report.given_up
        report.given_up = report.given_up.plus(dropped.blocks, dropped.bytes)
        report.fetched = Amount(repair.fetched_blocks - before.blocks, repair.fetched_bytes - before.bytes)
    counts = audit.counts
    session.reply(wire.dump_json(report.to_wire() | {
        "missing_blocks": counts.missing_blocks, "missing_bytes": counts.missing_bytes, "is_done": should_wait,
    }))


def scrub(services: Services, session: Session, line: Line) -> None:
    """SCRUB: read and hash every block on this node now.

    The response has the final result only with `wait`. A client disconnect does not stop the scrub.
    """
    should_wait = read_flags(session.body(), "wait")["wait"]
    run = services.scrub.run_now()
    if should_wait:
        client = Work()
        with report_progress(session, run.progress, client.fail):
            while not run.finished.wait(SCRUB_POLL_S):
                client.check()
    session.reply(wire.dump_json(run.result()))


def gc(services: Services, session: Session, line: Line) -> None:
    """GC: run audit passes until garbage collection is complete, and report what was collected."""
    dry_run = read_flags(session.body(), "dry_run")["dry_run"]
    waiter = AuditWaiter(services)
    collected = ZERO_AMOUNT
    with report_progress(session, waiter.progress, waiter.fail):
        while True:
            request = services.audit.run(is_dry=dry_run)
            waiter.wait_for_pass(request)
            report = request.report
            collected = collected.plus(report.collected.blocks, report.collected.bytes)
            if dry_run or not report.has_more_garbage:
                break
    session.reply(wire.dump_json({
        "collected_blocks": collected.blocks, "collected_bytes": collected.bytes,
        "waiting_blocks": report.waiting.blocks, "waiting_bytes": report.waiting.bytes,
        "held_up": report.gc_blocker, "dry_run": dry_run,
    }))


def drain(services: Services, session: Session, line: Line) -> None:
    """DRAIN: hand this node's shards over to the others. With `wait`, respond once they hold all of its data.

    With `dry_run`, only check whether that is possible, and respond with the present state.
    """
    flags = read_flags(session.body(), "wait", "cancel", "dry_run")
    membership, replicated_catalog = services.cluster.membership, services.replicated_catalog
    should_drain = not flags["cancel"]
    if should_drain and not membership.me.drains:
        if loss := services.proposer.loss_reason or services.ledger.gap_reason:
            raise errors.Refused(f"a drain moves only the blocks that the ledger refers to, and {loss}")
        require_enough_members(services)
        require_disks_for_stripes(services, own_disks_left=0)
    if flags["dry_run"]:
        session.reply(wire.dump_json(_drain_status(services)))
        return
    replicated_catalog.run(replicated_catalog.catalog.set_meta, DRAINING, "yes" if should_drain else "no")
    membership.drain(should_drain)
    services.cluster.is_drain_resumed = False
    services.cluster.changed()
    response = _drain_status(services)
    if flags["wait"]:
        waiter = AuditWaiter(services)
        with report_progress(session, lambda: _remaining(services), waiter.fail):
            # Respond with the check that ended the wait: in a busy cluster, another one might see a store in flight.
            while response["is_draining"] and not response["is_drained"]:
                green.sleep(HANDOVER_POLL_S if services.audit.is_drained else POLL_S)
                waiter.check()
                response = _drain_status(services)
    session.reply(wire.dump_json(response))


def _drain_status(services: Services) -> dict[str, Any]:
    """Return the drain's progress. The remainder is sampled when `is_drained` starts, before it queries peers."""
    remaining = _remaining(services)
    is_done = is_drained(services)
    is_draining = services.cluster.membership.me.drains
    return {
        "is_draining": is_draining, "is_drained": is_draining and is_done, **remaining,
        **({} if is_draining and not is_done else {"waits_for": ""}),
    }


def is_drained(services: Services) -> bool:
    """Report whether this node can leave the cluster.

    That requires its blocks to be on their owners, its pins and master keys to be on a write quorum of other nodes, and
    the node not to be a voter. Queries the peers, which takes a few seconds at most.
    """
    if services.disk_manager.disks.unavailable():  # it may hold the only replicas of some blocks
        return False
    quorum = services.cluster.cap_replicas(services.config.cluster.write_quorum)
    return (
        services.audit.is_drained and not _is_voter(services) and services.anti_entropy.is_known_elsewhere(quorum)
        and not keys_needed_here(services, quorum)
    )


def _is_voter(services: Services) -> bool:
    return services.cluster.id in services.ledger.status().voters


def await_drained(services: Services, seconds: float) -> bool:
    """Wait about `seconds` for `is_drained`. Returns False immediately if the node is not draining."""
    deadline = time.monotonic() + seconds
    while services.cluster.membership.me.drains and time.monotonic() < deadline:
        if is_drained(services):
            return True
        green.sleep(POLL_S)
    return False


def _remaining(services: Services) -> dict[str, Any]:
    remaining = services.audit.surplus
    return {"left_blocks": remaining.blocks, "left_bytes": remaining.bytes, "waits_for": _waits_for(services)}


def _waits_for(services: Services) -> str:
    """Describe what the drain is waiting for, such as members that do not hold its blocks yet, and why."""
    audit, cluster = services.audit, services.cluster
    if disks := services.disk_manager.disks.unavailable():
        return f"the unavailable disk {disks[0].path}: bring it back, or run `p2pfs-cli disk forget {disks[0].id}`"
    if audit.is_drained:
        if _is_voter(services):
            return "the leader to remove it from the voters"
        has_keys = bool(services.master_keys.keyring.keys)
        return "other members to receive all pins" + " and to save the master keys" * has_keys
    reasons = []
    for id, blocks in sorted(audit.missing_by_owner.items(), key=lambda item: cluster.name_of(item[0])):
        member = cluster.member(id)
        if not member.is_reachable:
            reason = "dead"
        elif member.fault:
            reason = "its disk accepts no writes"
        else:
            reason = "fetching them" if member.has_space(wire.MAX_BLOCK) else "no free space"
        reasons.append(f"{member.name} to hold {blocks} block{'' if blocks == 1 else 's'} ({reason})")
    return ", ".join(reasons)


def require_enough_members(services: Services) -> None:
    """Raise TooFewNodes if the remaining members could not hold the configured number of replicas."""
    cluster = services.cluster
    others = [
        member.name for member in cluster.members()
        if member.state == "alive" and not member.drains and member.id != cluster.id and member.capacity
    ]
    replicas = cluster.cap_replicas(services.config.cluster.replicas)
    if len(others) < replicas:
        raise errors.TooFewNodes(
            f"{replicas} replicas are required and {len(others)} other members would remain to hold them "
            f"({', '.join(others) or 'none'}); add a node first, or lower [cluster] replicas on every node"
        )


def forget(services: Services, session: Session, line: Line) -> None:
    """FORGET: remove a dead member from the membership table of every node."""
    member = find_member(services, line.args[0], prefers_dead=True)
    services.gossip.forget(member.id)
    session.reply(wire.dump_json({"id": member.id, "name": member.name}))


def find_member(services: Services, text: str, prefers_dead: bool = False) -> Member:
    """Return the member with this ID or name. Raises NotFound, or UsageError if the name is ambiguous.

    `prefers_dead` is for requests that apply only to dead members, so that a live one cannot be meant.
    """
    matches = _matching_members(services, text)
    if not matches:
        names = ", ".join(member.name for member in services.cluster.members())
        raise errors.NotFound(f"no member is called {text[:80]!r}; there are: {names}")
    if len(matches) > 1:
        dead = [member for member in matches if member.state == "dead"]
        if len(dead) != 1 or not prefers_dead:
            raise _ambiguous_name_error(text, matches)
        matches = dead
    return matches[0]


def _matching_members(services: Services, text: str) -> list[Member]:
    members = services.cluster.members()
    return [it for it in members if it.id == text] or [it for it in members if it.name == text]


def _ambiguous_name_error(text: str, matches: list[Member]) -> errors.UsageError:
    ids = ", ".join(map(describe, matches))
    return errors.UsageError(f"several members are called {text[:80]!r}; name one by its id: {ids}")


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
    matches = _matching_members(services, text)
    if len(matches) > 1:
        raise _ambiguous_name_error(text, matches)
    if matches:
        return matches[0].id, matches[0].name
    if ID.fullmatch(text):
        return text, ""
    names = ", ".join(member.name for member in services.cluster.members())
    raise errors.NotFound(f"no member is called {text[:80]!r}, and it is not a node id; members: {names}")
