"""Handles CONFLICTS, which lists, restores or discards what only a discarded history of the ledger had."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from operator import methodcaller

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.rows import BUCKET, OBJECT, PARITY, PART, UPLOAD, VERSION, object_of
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.bulk import row_pages, submit
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey, Txn
from p2pfs.net.handler_session import Session, handles
from p2pfs.restore import ledger_merge, verbs
from p2pfs.restore.ledger_merge import MergePolicy, Scope
from p2pfs.restore.rows import RestoreItem, Restorer, RowRestores
from p2pfs.restore.verbs import DISPLACED, Conflict, ConflictsRequest
from p2pfs.transfers.streams import send_rows

log = logging.getLogger(__name__)
_RESTORE_ORDER = (
    (BUCKET, False), (PARITY, False), (PARITY, True),
    *((kind, is_removal) for kind in KEY_KINDS for is_removal in (False, True)),
    (OBJECT, True), (VERSION, True), (OBJECT, False), (VERSION, False),
    (UPLOAD, False), (PART, False), (UPLOAD, True), (PART, True), (BUCKET, True),
)
"""Restore order, as (kind, is a removal). Buckets are created first and removed last; see `ledger_merge.plan_removal`.
"""


@dataclass
class ConflictHandlers:
    """Resolves the ledger's conflicts."""

    ledger: ReplicatedLedger
    row_restores: RowRestores

    @handles(verbs.LIST_CONFLICTS)
    def list_conflicts(self, session: Session, request: ConflictsRequest) -> None:
        """Send a row for each conflict."""
        scope = Scope.parse(request.scope)
        send_rows(session, (_describe(row) for page in self._pages(self._groups(request), scope) for row in page))

    def _groups(self, request: ConflictsRequest) -> list[RowKey]:
        """Return the first key of each kind and bucket that has conflicts in the request's history."""
        self.ledger.proposer.sync()
        return [
            RowKey(kind, bucket, "", MIN_VERSION)
            for kind, bucket in self.ledger.raft_node.read(methodcaller("usage_by_bucket"))
            if kind.startswith(conflict_rows.PREFIX)
            if request.history in ("", ledger_merge.history_name(RowKey(kind)))
        ]

    def _pages(self, groups: list[RowKey], scope: Scope) -> Iterator[list[Row]]:
        for first in groups:
            for page in row_pages(self.ledger.raft_node, first, ledger_merge.PAGE_ROWS):
                if chosen := [row for row in page if scope.includes(conflict_rows.original_key(row.row_key))]:
                    yield chosen

    @handles(verbs.RESTORE_CONFLICTS)
    def restore(self, session: Session, request: ConflictsRequest) -> None:
        """Apply the conflicts, and send the outcome of each."""
        if not request.displaced:
            raise errors.ProtocolError("a restore requires displaced")
        scope, groups = Scope.parse(request.scope), self._groups(request)
        if not request.history:  # otherwise a repeated restore would undo the previous one
            groups = [it for it in groups if not ledger_merge.history_name(it).startswith(DISPLACED)]
        restorer = Restorer(self.row_restores, session, MergePolicy(True, request.force), request.displaced)
        unknown = sorted(
            {conflict_rows.original_key(it).kind for it in groups} - {kind for kind, _ in _RESTORE_ORDER}
        )
        for kind, is_removal in (*_RESTORE_ORDER, *((kind, it) for kind in unknown for it in (False, True))):
            of_kind = [it for it in groups if conflict_rows.original_key(it).kind == kind]
            for page in self._pages(of_kind, scope):
                if items := [item for item in map(_item, page) if (item.removed_seq is not None) is is_removal]:
                    restorer.apply(items)
                    send_rows(session, map(RestoreItem.result, items))

    @handles(verbs.DISCARD_CONFLICTS)
    def discard(self, session: Session, request: ConflictsRequest) -> None:
        """Delete the conflicts, and send the outcome of each."""
        scope = Scope.parse(request.scope)
        for page in self._pages(self._groups(request), scope):
            items = list(map(_item, page))
            changes = [Txn(((row.row_key, None),), ((row.row_key, row.seq),)) for row in page]
            for item, outcome in zip(items, submit(self.ledger.proposer, changes), strict=True):
                item.outcome = ledger_merge.UNCHANGED if isinstance(outcome, RowKey) else ledger_merge.DISCARDED
            log.info("discarded conflicts", extra={"rows": len(items)})
            send_rows(session, map(RestoreItem.result, items))


def _item(conflict: Row) -> RestoreItem:
    return RestoreItem(conflict._replace(row_key=conflict_rows.original_key(conflict.row_key)), conflict)


def _describe(conflict: Row) -> Conflict:
    """Describe a conflict for a listing. The raw value is omitted, because that of an access key has its secret."""
    item, obj = _item(conflict), object_of(conflict)
    is_marker = item.row.row_key.kind == VERSION and not obj.cid
    return Conflict(
        ledger_merge.history_name(conflict.row_key), *ledger_merge.describe(item.row),
        change="remove" if item.removed_seq is not None else "delete-marker" if is_marker else "write",
        cid=obj.cid or None, size=obj.length, written=obj.at / 1000 or None,
    )
