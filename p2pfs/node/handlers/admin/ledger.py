"""Handles CONFLICTS, LEADER and ACCEPTLOSS, the operator requests that concern the ledger."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from operator import methodcaller
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core import ledger_merge
from p2pfs.core.buckets.rows import BUCKET, OBJECT, PARITY, PART, UPLOAD, VERSION, object_of
from p2pfs.core.ledger_merge import KEY_KINDS, MergePolicy, Scope
from p2pfs.core.meta import ledger_conflicts
from p2pfs.core.meta.ledger import MIN_VERSION, Row, RowKey, Txn
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import displaced_history, find_member
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.meta.ledger_bulk import row_pages, submit
from p2pfs.node.recovery.restore_rows import RestoreItem, Restorer
from p2pfs.node.services import Services

log = logging.getLogger(__name__)

_RESTORE_ORDER = (
    (BUCKET, False), (PARITY, False), (PARITY, True),
    *((kind, is_removal) for kind in KEY_KINDS for is_removal in (False, True)),
    (OBJECT, True), (VERSION, True), (OBJECT, False), (VERSION, False),
    (UPLOAD, False), (PART, False), (UPLOAD, True), (PART, True), (BUCKET, True),
)
"""Restore order, as (kind, is a removal). Buckets are created first and removed last; see `ledger_merge.plan_removal`.
"""


class ConflictsRequest(NamedTuple):
    """The body of CONFLICTS."""

    do: str
    scope: Scope
    history: str
    force: bool
    displaced: str

    @classmethod
    def parse(cls, body: bytes) -> ConflictsRequest:
        """Parse and validate the body. Raises ProtocolError, UsageError."""
        fields = wire.parse_json(body, dict)
        do, scope, history = fields.get("do"), fields.get("scope", ""), fields.get("history", "")
        force = fields.get("force", False)
        if do not in ("list", "restore", "discard"):
            raise errors.ProtocolError("the CONFLICTS action must be list, restore or discard")
        if not (isinstance(scope, str) and isinstance(history, str) and isinstance(force, bool)):
            raise errors.ProtocolError("scope and history must be strings, and force true or false")
        return cls(do, Scope.parse(scope), history, force, displaced_history(fields) if do == "restore" else "")


def handle_conflicts(services: Services, session: Session, line: Line) -> None:
    """CONFLICTS: list, restore or discard conflicts, and send one line for each."""
    request = ConflictsRequest.parse(session.body())
    services.proposer.sync()
    groups = [
        RowKey(kind, bucket, "", MIN_VERSION)
        for kind, bucket in services.raft_node.read(methodcaller("usage_by_bucket"))
        if kind.startswith(ledger_conflicts.PREFIX) and request.history in ("", ledger_merge.history_name(RowKey(kind)))
    ]
    if request.do == "list":
        send_rows(session, (_describe(row) for page in _pages(services, groups, request.scope) for row in page))
    else:
        for items in (_restore if request.do == "restore" else _discard)(services, session, groups, request):
            send_rows(session, (item.result() for item in items))
    session.reply()


def _pages(services: Services, groups: list[RowKey], scope: Scope) -> Iterator[list[Row]]:
    for first in groups:
        for page in row_pages(services.raft_node, first, ledger_merge.PAGE_ROWS):
            if chosen := [row for row in page if scope.includes(ledger_conflicts.original_key(row.row_key))]:
                yield chosen


def _item(conflict: Row) -> RestoreItem:
    return RestoreItem(conflict._replace(row_key=ledger_conflicts.original_key(conflict.row_key)), conflict)


def _describe(conflict: Row) -> dict[str, Any]:
    """Describe a conflict for a listing. The raw value is omitted, because that of an access key has its secret."""
    item, obj = _item(conflict), object_of(conflict)
    is_marker = item.row.row_key.kind == VERSION and not obj.cid
    return {
        **ledger_merge.describe(item.row), "history": ledger_merge.history_name(conflict.row_key),
        "change": "remove" if item.removed_seq is not None else "delete-marker" if is_marker else "write",
        "cid": obj.cid or None, "size": obj.length, "written": obj.at / 1000 or None,
    }


def _restore(
    services: Services, session: Session, groups: list[RowKey], request: ConflictsRequest
) -> Iterator[list[RestoreItem]]:
    if not request.history:  # otherwise a repeated restore would undo the previous one
        groups = [it for it in groups if not ledger_merge.history_name(it).startswith(ledger_merge.DISPLACED)]
    restorer = Restorer(services, session, MergePolicy(True, request.force), request.displaced)
    unknown = sorted({ledger_conflicts.original_key(it).kind for it in groups} - {kind for kind, _ in _RESTORE_ORDER})
    for kind, is_removal in (*_RESTORE_ORDER, *((kind, it) for kind in unknown for it in (False, True))):
        for page in _pages(
            services, [it for it in groups if ledger_conflicts.original_key(it).kind == kind], request.scope
        ):
            if items := [item for item in map(_item, page) if (item.removed_seq is not None) is is_removal]:
                restorer.apply(items)
                yield items


def _discard(
    services: Services, session: Session, groups: list[RowKey], request: ConflictsRequest
) -> Iterator[list[RestoreItem]]:
    for page in _pages(services, groups, request.scope):
        items = list(map(_item, page))
        changes = [Txn(((row.row_key, None),), ((row.row_key, row.seq),)) for row in page]
        for item, outcome in zip(items, submit(services.proposer, changes), strict=True):
            item.outcome = ledger_merge.UNCHANGED if isinstance(outcome, RowKey) else ledger_merge.DISCARDED
        log.info("discarded conflicts", extra={"rows": len(items)})
        yield items


def transfer_leader(services: Services, session: Session, line: Line) -> None:
    """LEADER: transfer leadership to the named voter, or to any other voter if none is named."""
    target = wire.parse_json(session.body(), dict).get("member", "")
    if not isinstance(target, str):
        raise errors.ProtocolError("member must be the name or id of a node")
    leader = services.ledger.transfer_leadership(find_member(services, target).id if target else "")
    session.reply(wire.dump_json({"id": leader, "name": services.cluster.name_of(leader)}))


def accept_loss(services: Services, session: Session, line: Line) -> None:
    """ACCEPTLOSS: accept the loss of metadata, so that buckets become available and garbage collection resumes."""
    session.reply(wire.dump_json({"accepted": services.ledger.accept_loss()}))
