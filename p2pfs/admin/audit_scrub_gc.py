"""Handles AUDIT, SCRUB and GC, with which an operator starts maintenance (docs/internals/PROTOCOL.md)."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import green
from p2pfs.admin import verbs
from p2pfs.admin.verbs import Audited, Collected, GcRequest, Wait
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.config import Config
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.replicate import Replicator
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_report import AuditRequest
from p2pfs.repair.garbage_collection import MAX_CLOCK_SKEW_S
from p2pfs.repair.horizon import ask_writes
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.repair.verbs import AuditStep, Scrubbed

HORIZON_WAIT_S = 60.0
SCRUB_POLL_S = 1.0
AUDIT_POLL_S = 0.2


@dataclass
class Maintenance:
    """Starts background work now, and waits for it."""

    config: Callable[[], Config]
    cluster: Cluster
    replicator: Replicator
    audit: Audit
    scrub: Scrub
    catalog: ReplicatedCatalog

    @handles(verbs.AUDIT)
    def run_audit(self, session: Session, options: Wait) -> Audited:
        """Start a pass now. With `wait`, respond once its findings are repaired as far as possible."""
        audit, repair = self.audit, self.audit.resync
        before = Amount(repair.fetched_blocks, repair.fetched_bytes)
        request = audit.run()
        report = audit.report
        if options.wait:
            waiter = AuditWaiter(self.audit)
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
        return Audited(
            report.pins, report.blocks, report.bytes, *report.fetched, *report.given_up, *report.collected,
            counts.missing_blocks, counts.missing_bytes, list(report.unreadable), report.gc_blocker,
            round(report.seconds, 3), is_done=options.wait,
        )

    @handles(verbs.SCRUB)
    def run_scrub(self, session: Session, options: Wait) -> Scrubbed:
        """Read and hash every block on this node now.

        The response has the final result only with `wait`. A client disconnect does not stop the scrub.
        """
        run = self.scrub.run_now()
        if options.wait:
            client = Work()
            with report_progress(session, run.progress, client.fail):
                while not run.finished.wait(SCRUB_POLL_S):
                    client.check()
        return run.result()

    @handles(verbs.GC)
    def gc(self, session: Session, options: GcRequest) -> Collected:
        """Run audit passes until garbage collection is complete, and report what was collected."""
        dry_run, waiter, collected = options.dry_run, AuditWaiter(self.audit), ZERO_AMOUNT
        with report_progress(session, waiter.progress, waiter.fail):
            empty_until_ms = self._end_of_trash_ms() if options.empty_trash else 0
            while True:
                request = self.audit.run(is_dry=dry_run, empty_until_ms=empty_until_ms)
                waiter.wait_for_pass(request)
                report = request.report
                collected = collected.plus(report.collected.blocks, report.collected.bytes)
                if dry_run or not report.has_more_garbage or (report.refused.blocks and not report.collected.blocks):
                    break
        refusal = f"a disk did not remove {report.refused.blocks:,} of the blocks; see `p2pfs-cli disk ls` and `dmesg`"
        held_up = report.gc_blocker or refusal * bool(report.refused.blocks)
        return Collected(*collected, *report.waiting, held_up, dry_run)

    def _end_of_trash_ms(self) -> int:
        """Return the present, or the time since which a running snapshot or rename may need what was removed."""
        now_ms, grace_s = self.catalog.now_ms(), self.config().storage.gc_grace
        answers = [it for id, it in ask_writes(self.cluster, QUERY_TIMEOUT_S).items() if not self.cluster.is_dead(id)]
        ages = [self.replicator.uncommitted.borrowed_s(), *(it.borrowed_s if it else grace_s for it in answers)]
        # Another member's clock may have dated the removal.
        return now_ms + 1 - int(1000 * max((it + MAX_CLOCK_SKEW_S for it in ages if it is not None), default=0))


class AuditWaiter(Work):
    """Waits for the audit on behalf of a client. A disconnect ends the wait, but not the audit."""

    def __init__(self, audit: Audit) -> None:
        super().__init__()
        self._audit = audit

    def wait_for_pass(self, request: AuditRequest) -> None:
        """Block until the requested audit pass has finished."""
        while not request.done.wait(AUDIT_POLL_S):
            self.check()

    def wait_for_repair(self) -> None:
        """Block until resync has fetched everything it currently can."""
        while not self._audit.resync.is_idle:
            green.sleep(AUDIT_POLL_S)
            self.check()

    def progress(self) -> AuditStep:
        """Say what the audit is doing."""
        audit = self._audit
        return AuditStep(
            audit.passes.phase or "repair", audit.passes.done, audit.passes.total, audit.resync.fetched_bytes,
            audit.diff.counts.missing_bytes,
        )
