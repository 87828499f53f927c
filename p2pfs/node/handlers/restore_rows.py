"""Writes backup rows or conflicts to the ledger once their blocks are replicated, as `core.restore` plans."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.core import ledger_merge
from p2pfs.core.ledger_merge import MISSING, NOT_APPLIED, SKIPPED, MergePolicy, RestorePlan, RestoreTarget
from p2pfs.core.meta import ledger_conflicts
from p2pfs.core.meta.ledger import ABSENT, FULL, Row, RowKey, Txn
from p2pfs.core.protocol import wire
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers import access_keys
from p2pfs.node.handlers.replicate_and_pin import ensure_all_replicated, renew_leases
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.store_content import new_ingest, run_ingest
from p2pfs.node.meta.proposer import check_quota
from p2pfs.node.transfer.ingest import Ingest

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 8
"""Maximum number of attempts for one row while clients write the same key."""
SUBMIT_BYTES = 128 * 1024


@dataclass
class RestoreItem:
    """A row to be written to the ledger, and its outcome."""

    row: Row
    conflict: Row | None = None
    """The conflict that the row comes from. The transaction that writes the row removes it."""
    outcome: str = ""
    """Empty while the item is pending."""
    reason: str = ""
    displaced: int = 0
    """Number of existing rows that it displaced and that were kept as conflicts."""
    attempts: int = 0

    @property
    def removed_seq(self) -> int | None:
        """The sequence number of the row to remove, or None if the item is not a removal."""
        return None if self.conflict is None else ledger_conflicts.removed_seq(self.conflict)

    def result(self) -> dict[str, str | int]:
        """Return the item's row in the response."""
        return {
            **ledger_merge.describe(self.row), "outcome": self.outcome, "reason": self.reason,
            "displaced": self.displaced,
        }


class Restorer:
    """Applies the rows of one import or restore."""

    def __init__(self, services: Services, session: Session, policy: MergePolicy, history: str) -> None:
        """Displaced rows are kept as conflicts under the name `history`."""
        self._services = services
        self._session = session
        self._policy = policy
        self._history = history

    def apply(self, items: list[RestoreItem], is_partial: bool = True) -> None:
        """Apply the items and set their outcomes, keeping the order within each key.

        Without `is_partial`, the versions that follow one with missing blocks count as missing too: the caller will
        send the blocks, and until then an older version must not become the current one. Raises TooFewNodes, NoSpace,
        Unready.
        """
        for item in items:
            self._prepare(item)
        ingest = new_ingest(self._services, {})
        with run_ingest(self._session, ingest):
            for is_in_bucket in (False, True):
                stage = [it for it in items if not it.outcome and bool(it.row.row_key.bucket) is is_in_bucket]
                self._services.proposer.sync()
                for item, plan in zip(stage, self._plans(stage), strict=True):
                    if plan.outcome in NOT_APPLIED:
                        item.outcome, item.reason = plan.outcome, plan.reason
                self._ensure_replicated(ingest, [it for it in stage if not it.outcome], is_partial)
                while pending := _first_of_each_key(stage):
                    ingest.check()
                    self._write(pending)

    def _prepare(self, item: RestoreItem) -> None:
        try:
            if item.removed_seq is None:
                ledger_merge.check(item.row)
                if item.row.row_key.kind == ledger_merge.KEY:
                    item.row = access_keys.reencrypted(self._services, item.row)
        except (errors.Malformed, errors.Refused) as error:
            item.outcome, item.reason = SKIPPED, str(error)

    def _ensure_replicated(self, ingest: Ingest, items: list[RestoreItem], is_partial: bool) -> None:
        roots = [ledger_merge.content_cid(item.row) for item in items]
        if not any(roots):
            return
        incomplete = ensure_all_replicated(self._services, ingest, [root for root in dict.fromkeys(roots) if root])
        renew_leases(self._services, ingest)
        ingest.commit()
        blocked_keys: set[tuple[str, str]] = set()
        for item, root in zip(items, roots, strict=True):
            if root in incomplete:
                item.outcome, item.reason = MISSING, incomplete[root]
                blocked_keys.add(item.row.row_key[1:3])
            elif not is_partial and item.row.row_key[1:3] in blocked_keys:
                item.outcome, item.reason = MISSING, "a newer version lacks blocks"

    def _plans(self, items: list[RestoreItem]) -> list[RestorePlan]:
        def plan(table: RestoreTarget, item: RestoreItem) -> RestorePlan:
            if item.conflict is not None and table.row(item.conflict.row_key) != item.conflict:
                return RestorePlan(SKIPPED, "this conflict has already been resolved")
            if item.conflict is not None and (seq := item.removed_seq) is not None:
                return ledger_merge.plan_removal(table, item.conflict, seq)
            return ledger_merge.plan_write(table, item.row, self._policy)

        return self._services.raft_node.read(lambda reader: [plan(reader, item) for item in items])

    def _write(self, items: list[RestoreItem]) -> None:
        """Make one attempt to write each item. The items must have distinct keys."""
        planned: list[tuple[RestoreItem, RestorePlan, Txn]] = []
        for item, plan in zip(items, self._plans(items), strict=True):
            change = self._change(item, plan)
            if plan.outcome in NOT_APPLIED or not change.rows:
                item.outcome, item.reason = plan.outcome, plan.reason
            else:
                planned.append((item, plan, change))
        outcomes = submit(self._services, [change for _, _, change in planned])
        for (item, plan, _), outcome in zip(planned, outcomes, strict=True):
            item.attempts += 1
            if not isinstance(outcome, RowKey):
                item.outcome, item.reason, item.displaced = plan.outcome, plan.reason, len(self._preserved(item, plan))
                if plan.displaced:
                    log.info("%s %s", plan.outcome, ledger_merge.describe(item.row)["name"])
            elif outcome.kind == FULL:
                item.outcome, item.reason = SKIPPED, "the bucket's quota is reached; see p2pfs-cli s3 quota"
            elif item.attempts == MAX_ATTEMPTS:
                item.outcome, item.reason = SKIPPED, "concurrent writes conflict with it; run the command again"
        if planned:
            self._services.proposer.sync()

    def _change(self, item: RestoreItem, plan: RestorePlan) -> Txn:
        rows, preconditions = list(plan.change.rows), list(plan.change.seen)
        if item.conflict is not None:
            rows.append((item.conflict.row_key, None))
            preconditions.append((item.conflict.row_key, item.conflict.seq))
        for row in self._preserved(item, plan):
            row_key = ledger_conflicts.conflict_key(self._history, row.row_key)
            rows.append((row_key, row.value))
            preconditions.append((row_key, ABSENT))
        return Txn(tuple(rows), tuple(preconditions), plan.change.empty)

    @staticmethod
    def _preserved(item: RestoreItem, plan: RestorePlan) -> tuple[Row, ...]:
        """Return the displaced rows to keep: all, unless an import merely replays a client's overwrite."""
        return plan.displaced if item.conflict is not None or plan.is_forced else ()


def submit(services: Services, changes: list[Txn]) -> Iterator[int | RowKey]:
    """Submit any number of transactions and yield their outcomes. Raises NoSpace if the leader's disk is full."""
    for batch in _batches(changes):
        for outcome in services.proposer.submit(batch):
            if outcome == RowKey(FULL):  # with a bucket it would be a quota, which affects only that transaction
                check_quota(outcome)
            yield outcome


def _batches(changes: list[Txn]) -> Iterator[list[Txn]]:
    batch: list[Txn] = []
    size = 0
    for change in changes:
        batch.append(change)
        size += len(wire.dump_json(change.to_wire()))
        if size >= SUBMIT_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _first_of_each_key(items: list[RestoreItem]) -> list[RestoreItem]:
    first: dict[tuple[str, str], RestoreItem] = {}
    for item in items:
        if not item.outcome:
            first.setdefault(item.row.row_key[1:3], item)
    return list(first.values())
