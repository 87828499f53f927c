"""Handles CONFLICTS, LEADER and ACCEPTLOSS, the operator requests that concern the ledger."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from operator import methodcaller
from typing import Any, Literal, NamedTuple

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.backup import ledger_merge
from p2pfs.backup.ledger_merge import MergePolicy, Scope
from p2pfs.buckets.rows import BUCKET, OBJECT, PARITY, PART, UPLOAD, VERSION, object_of
from p2pfs.ledger import ledger_conflicts
from p2pfs.ledger.bulk import row_pages, submit
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey, Txn
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import DisplacedHistory, find_member
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.recovery.restore_rows import RestoreItem, Restorer
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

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

    do: Literal["list", "restore", "discard"]
    scope: str = ""
    history: str = ""
    force: bool = False
    displaced: DisplacedHistory = ""


def handle_conflicts(services: Services, session: Session, line: Line) -> None:
    """CONFLICTS: list, restore or discard conflicts, and send one line for each."""
    request = wire.decode_body(ConflictsRequest, session.body())
    scope = Scope.parse(request.scope)
    if request.do == "restore" and not request.displaced:
        raise errors.ProtocolError("a restore requires displaced")
    services.proposer.sync()
    groups = [
        RowKey(kind, bucket, "", MIN_VERSION)
        for kind, bucket in services.raft_node.read(methodcaller("usage_by_bucket"))
        if kind.startswith(ledger_conflicts.PREFIX) and request.history in ("", ledger_merge.history_name(RowKey(kind)))
    ]
    if request.do == "list":
        send_rows(session, (_describe(row) for page in _pages(services, groups, scope) for row in page))
    else:
        is_restore = request.do == "restore"
        for items in _restore(services, session, groups, request) if is_restore else _discard(services, groups, scope):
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
        of_kind = [it for it in groups if ledger_conflicts.original_key(it).kind == kind]
        for page in _pages(services, of_kind, Scope.parse(request.scope)):
            if items := [item for item in map(_item, page) if (item.removed_seq is not None) is is_removal]:
                restorer.apply(items)
                yield items


def _discard(services: Services, groups: list[RowKey], scope: Scope) -> Iterator[list[RestoreItem]]:
    for page in _pages(services, groups, scope):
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
