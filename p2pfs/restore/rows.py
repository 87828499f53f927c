"""Writes backup rows or conflicts to the ledger once their content is durable, as `backup.ledger_merge` plans."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.access.revocations import KEY_LEASE_S, LOGOUT, REVOKED, WAS_REVOKED, access_key_id
from p2pfs.access.revoker import Revoker
from p2pfs.buckets.events import events
from p2pfs.buckets.master_keys import registry, wrapping
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import BUCKET, BUCKET_TTL_S, PARITY
from p2pfs.config import Config
from p2pfs.content.progress import Work, report_progress
from p2pfs.formats.redundancy import Redundancy, coding_of
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.bulk import retry, submit
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import ABSENT, FULL, MIRRORED, Row, RowKey, Txn, value_of
from p2pfs.net.handler_session import Session
from p2pfs.protocol.verbs import Progress
from p2pfs.restore import ledger_merge
from p2pfs.restore.content import ContentRestorer, RestoredContent, with_coding
from p2pfs.restore.ledger_merge import KEPT, MISSING, NOT_APPLIED, SKIPPED, MergePolicy, RestorePlan, RestoreTarget
from p2pfs.restore.verbs import RowResult

log = logging.getLogger(__name__)


@dataclass
class RowRestores:
    """The parts of a node that restored rows concern. Each import or restore is a `Restorer`."""

    config: Callable[[], Config]
    ledger: ReplicatedLedger
    revoker: Revoker
    access_keys: AccessKeys
    master_keys: MasterKeys
    policies: Policies
    content: ContentRestorer


class _Contended(Exception):
    """Clients have written the same key during every attempt."""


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

    @property
    def removed_seq(self) -> int | None:
        """The sequence number of the row to remove, or None if the item is not a removal."""
        return None if self.conflict is None else conflict_rows.removed_seq(self.conflict)

    def result(self) -> RowResult:
        """Return the item's row in the response."""
        return RowResult(*ledger_merge.describe(self.row), self.outcome, self.reason, self.displaced)


class Restorer:
    """Applies the rows of one import or restore."""

    def __init__(self, row_restores: RowRestores, session: Session, policy: MergePolicy, history: str) -> None:
        """Displaced rows are kept as conflicts under the name `history`."""
        self._row_restores = row_restores
        self._session = session
        self._policy = policy
        self._history = history
        self._key_errors: dict[str, str] = {}
        """Why a master key cannot be used, or empty, by fingerprint."""

    def apply(self, items: Sequence[RestoreItem], is_partial: bool = True) -> None:
        """Apply the items and set their outcomes, keeping the order within each key.

        Without `is_partial`, the versions that follow one with missing blocks count as missing too: the caller will
        send the blocks, and until then an older version must not become the current one. Raises TooFewNodes, NoSpace,
        Unready.
        """
        for item in items:
            self._prepare(item)
        work = Work()
        with report_progress(self._session, lambda: Progress(0), work.fail):
            for stage in sorted({_stage(item.row) for item in items}):
                self._row_restores.ledger.proposer.sync()
                blocked_keys: set[tuple[str, str]] = set()
                for policy, batch in self._group([it for it in items if not it.outcome and _stage(it.row) == stage]):
                    work.check()
                    with self._row_restores.content.restore_content([it.row for it in batch], policy) as content:
                        _record_content(batch, policy, content, None if is_partial else blocked_keys)
                        while pending := _first_of_each_key(batch):
                            work.check()
                            self._write(pending)
            if lease_s := max(map(_outdated_lease_s, items), default=0):
                self._row_restores.revoker.leases.recall(lease_s)

    def _prepare(self, item: RestoreItem) -> None:
        try:
            if item.removed_seq is None:
                ledger_merge.check(item.row)
                if item.row.row_key.kind in KEY_KINDS:
                    if self._row_restores.revoker.is_revoked(access_key_id(item.row)):
                        item.outcome, item.reason = KEPT, WAS_REVOKED
                    else:
                        item.row = self._row_restores.access_keys.reencrypted(item.row)
                elif item.row.row_key.kind == PARITY:
                    self._row_restores.policies.check_setting(value_of(item.row)["parity"])
        except (errors.Malformed, errors.Refused, errors.UsageError) as error:
            item.outcome, item.reason = SKIPPED, str(error)

    def _group(self, items: list[RestoreItem]) -> list[tuple[Redundancy, list[RestoreItem]]]:
        """Settle the items that will not be applied, and group adjacent ones whose content can be stored together."""
        by_bucket = self._row_restores.policies.bucket_policies({item.row.row_key.bucket for item in items})
        batches: list[tuple[Redundancy, list[RestoreItem]]] = []
        open_policy = None
        for item, plan in zip(items, self._plans(items), strict=True):
            if plan.outcome in NOT_APPLIED and not plan.unchanged:
                item.outcome, item.reason = plan.outcome, plan.reason
                continue
            if not plan.unchanged and (reason := self._master_key_error(item.row)):
                item.outcome, item.reason = SKIPPED, reason
                continue
            policy = self._policy_of(plan.unchanged) if plan.unchanged else by_bucket[item.row.row_key.bucket]
            is_alone = self._row_restores.content.needs_map(item.row, policy)
            if is_alone or policy != open_policy:
                batches.append((policy, []))
            batches[-1][1].append(item)
            open_policy = None if is_alone else policy
        return batches

    def _master_key_error(self, row: Row) -> str:
        """Register the master key that a row needs, if any. Return why it cannot be used, or ""."""
        for _, value in registry.with_wrapped_keys([row]):
            if (fingerprint := value["seal"]["master"]) not in self._key_errors:
                try:
                    self._row_restores.master_keys.adopt(wrapping.master_of(value["seal"]))
                    self._key_errors[fingerprint] = ""
                except (errors.Refused, errors.Corrupt) as error:
                    self._key_errors[fingerprint] = str(error)
            return self._key_errors[fingerprint]
        return ""

    def _policy_of(self, existing: Row) -> Redundancy:
        """Return the policy of a row that stays as it is. Its content is still checked, and restored if it is lost."""
        coding = coding_of(value_of(existing))
        return coding.policy if coding else Redundancy.of_replicas(self._row_restores.config().cluster.replicas)

    def _plans(self, items: list[RestoreItem]) -> list[RestorePlan]:
        def plan(table: RestoreTarget, item: RestoreItem) -> RestorePlan:
            if item.conflict is not None and table.row(item.conflict.row_key) != item.conflict:
                return RestorePlan(SKIPPED, "this conflict has already been resolved")
            if item.conflict is not None and (seq := item.removed_seq) is not None:
                return ledger_merge.plan_removal(table, item.conflict, seq)
            return ledger_merge.plan_write(table, item.row, self._policy)

        return self._row_restores.ledger.raft_node.read(lambda reader: [plan(reader, item) for item in items])

    def _write(self, items: list[RestoreItem]) -> None:
        """Settle items that have distinct keys."""
        try:
            retry(lambda: _first_of_each_key(items), self._attempt, _Contended)
        except _Contended:
            for item in _first_of_each_key(items):
                item.outcome, item.reason = SKIPPED, "concurrent writes conflict with it; run the command again"

    def _attempt(self, items: list[RestoreItem]) -> bool:
        planned: list[tuple[RestoreItem, RestorePlan, Txn]] = []
        for item, plan in zip(items, self._plans(items), strict=True):
            change = self._change(item, plan)
            if plan.outcome in NOT_APPLIED or not change.rows:
                item.outcome, item.reason = plan.outcome, plan.reason
            else:
                planned.append((item, plan, change))
        outcomes = submit(self._row_restores.ledger.proposer, [change for _, _, change in planned])
        for (item, plan, _), outcome in zip(planned, outcomes, strict=True):
            if not isinstance(outcome, RowKey):
                item.outcome, item.reason, item.displaced = plan.outcome, plan.reason, len(self._preserved(item, plan))
                if plan.displaced:
                    log.info("%s %s", plan.outcome, ledger_merge.describe(item.row).name)
            elif outcome.kind == FULL:
                item.outcome, item.reason = SKIPPED, "the bucket's quota is reached; see p2pfs-cli s3 quota"
            elif outcome.kind == MIRRORED:
                item.outcome, item.reason = SKIPPED, "the bucket belongs to a mirror"
        if planned:
            self._row_restores.ledger.proposer.sync()
        return all(item.outcome for item in items)

    def _change(self, item: RestoreItem, plan: RestorePlan) -> Txn:
        rows, preconditions = list(plan.change.rows), list(plan.change.seen)
        if item.conflict is not None:
            rows.append((item.conflict.row_key, None))
            preconditions.append((item.conflict.row_key, item.conflict.seq))
        for row in self._preserved(item, plan):
            row_key = conflict_rows.conflict_key(self._history, row.row_key)
            rows.append((row_key, row.value))
            preconditions.append((row_key, ABSENT))
        return Txn(tuple(rows), tuple(preconditions), plan.change.empty, events.RESTORE)

    @staticmethod
    def _preserved(item: RestoreItem, plan: RestorePlan) -> tuple[Row, ...]:
        """Return the displaced rows to keep: all, unless an import merely replays a client's overwrite."""
        return plan.displaced if item.conflict is not None or plan.is_forced else ()


def _outdated_lease_s(item: RestoreItem) -> float:
    """Return how long a gateway may have cached what an applied item has ended, or 0."""
    kind, has_replaced = item.row.row_key.kind, item.outcome in (ledger_merge.REPLACED, ledger_merge.REMOVED)
    if kind in (REVOKED, LOGOUT):
        return KEY_LEASE_S * (item.outcome == ledger_merge.RESTORED)
    return has_replaced * (KEY_LEASE_S if kind in KEY_KINDS else BUCKET_TTL_S * (kind == BUCKET))


def _stage(row: Row) -> int:
    """Return when to restore a row: buckets first, then their parity settings, which apply to the objects."""
    return 0 if not row.row_key.bucket else 1 if row.row_key.kind == PARITY else 2


def _record_content(
    items: list[RestoreItem], policy: Redundancy, content: RestoredContent, blocked_keys: set[tuple[str, str]] | None
) -> None:
    """Put the coding into the items' rows, or settle them. Keys that lack blocks are added to `blocked_keys`."""
    for item in items:
        root, key = ledger_merge.content_cid(item.row), item.row.row_key[1:3]
        if root in content.incomplete:
            item.outcome, item.reason = MISSING, content.incomplete[root]
            if blocked_keys is not None:
                blocked_keys.add(key)
        elif blocked_keys and key in blocked_keys:
            item.outcome, item.reason = MISSING, "a newer version lacks blocks"
        else:
            try:
                item.row = with_coding(item.row, policy, content.coding)
            except errors.TooBig as error:
                item.outcome, item.reason = SKIPPED, str(error)


def _first_of_each_key(items: list[RestoreItem]) -> list[RestoreItem]:
    first: dict[tuple[str, str], RestoreItem] = {}
    for item in items:
        if not item.outcome:
            first.setdefault(item.row.row_key[1:3], item)
    return list(first.values())
