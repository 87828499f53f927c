"""Handles AUDIT, SCRUB and GC, with which an operator starts maintenance (docs/internals/PROTOCOL.md)."""

from __future__ import annotations

from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S
from p2pfs.content.progress import Work, report_progress
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import read_flags
from p2pfs.node.handlers.responses import AuditWaiter
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line
from p2pfs.repair.garbage_collection import MAX_CLOCK_SKEW_S
from p2pfs.repair.horizon import ask_writes
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount

HORIZON_WAIT_S = 60.0
SCRUB_POLL_S = 1.0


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
            if audit.surplus.blocks:
                audit.horizon.advance(HORIZON_WAIT_S)
            # Run a second pass: a block fetched here may now be dropped elsewhere, and vice versa.
            second_pass = audit.run(is_walk=False)
            waiter.wait_for_pass(second_pass)
            waiter.wait_for_repair()
        report = request.report
        dropped = second_pass.report.given_up
        report.given_up = report.given_up.plus(dropped.blocks, dropped.bytes)
        report.fetched = Amount(repair.fetched_blocks - before.blocks, repair.fetched_bytes - before.bytes)
    counts = audit.diff.counts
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
    flags = read_flags(session.body(), "dry_run", "empty_trash")
    dry_run, waiter, collected = flags["dry_run"], AuditWaiter(services), ZERO_AMOUNT
    with report_progress(session, waiter.progress, waiter.fail):
        empty_until_ms = _end_of_trash_ms(services) if flags["empty_trash"] else 0
        while True:
            request = services.audit.run(is_dry=dry_run, empty_until_ms=empty_until_ms)
            waiter.wait_for_pass(request)
            report = request.report
            collected = collected.plus(report.collected.blocks, report.collected.bytes)
            if dry_run or not report.has_more_garbage or (report.refused.blocks and not report.collected.blocks):
                break
    refusal = f"a disk did not remove {report.refused.blocks:,} of the blocks; see `p2pfs-cli disk ls` and `dmesg`"
    session.reply(wire.dump_json({
        "collected_blocks": collected.blocks, "collected_bytes": collected.bytes,
        "waiting_blocks": report.waiting.blocks, "waiting_bytes": report.waiting.bytes,
        "held_up": report.gc_blocker or refusal * bool(report.refused.blocks), "dry_run": dry_run,
    }))


def _end_of_trash_ms(services: Services) -> int:
    """Return the present, or the time since which a running snapshot or rename may need what was removed."""
    now_ms, grace_s = services.replicated_catalog.now_ms(), services.config.storage.gc_grace
    answers = ask_writes(services.cluster, QUERY_TIMEOUT_S).values()
    ages = [services.replicator.uncommitted.borrowed_s(), *(it.borrowed_s if it else grace_s for it in answers)]
    # Another member's clock may have dated the removal.
    return now_ms + 1 - int(1000 * max((it + MAX_CLOCK_SKEW_S for it in ages if it is not None), default=0))
