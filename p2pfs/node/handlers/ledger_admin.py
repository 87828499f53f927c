"""Handles CONFLICTS, LEADER and ACCEPTLOSS, the operator requests that concern the ledger."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from operator import methodcaller
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core import restore
from p2pfs.core.meta import conflicts
from p2pfs.core.meta.buckets import BUCKET, OBJECT, PART, VERSION, value_of
from p2pfs.core.meta.ledger import Change, Row, RowKey
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.restore import KEY, UPLOAD, MergePolicy, Scope
from p2pfs.net.session import Session
from p2pfs.node.handlers.admin import find_member
from p2pfs.node.handlers.backup import displaced_history
from p2pfs.node.handlers.read import send_rows
from p2pfs.node.handlers.restore_rows import Item, Restorer, submit
from p2pfs.node.handlers.services import Services

log = logging.getLogger(__name__)

_ORDER = (
    (BUCKET, False), (KEY, False), (KEY, True), (OBJECT, True), (VERSION, True), (OBJECT, False), (VERSION, False),
    (UPLOAD, False), (PART, False), (UPLOAD, True), (PART, True), (BUCKET, True),
)
"""Restore order, as (kind, is a removal). Buckets are created first and removed last; see `restore.plan_removal`."""


class Request(NamedTuple):
    """The body of CONFLICTS."""

    do: str
    scope: Scope
    history: str
    force: bool
    displaced: str

    @classmethod
    def parse(cls, body: bytes) -> Request:
        """Parse and validate the body. Raises ProtocolError, UsageError."""
        found = wire.parse_json(body, dict)
        do, scope, history = found.get("do"), found.get("scope", ""), found.get("history", "")
        force = found.get("force", False)
        if do not in ("list", "restore", "discard"):
            raise errors.ProtocolError("the CONFLICTS action must be list, restore or discard")
        if not (isinstance(scope, str) and isinstance(history, str) and isinstance(force, bool)):
            raise errors.ProtocolError("scope and history are text, and force is true or false")
        return cls(do, Scope.parse(scope), history, force, displaced_history(found) if do == "restore" else "")


def handle_conflicts(services: Services, session: Session, line: Line) -> None:
    """CONFLICTS: list, restore or discard conflicts, and send one line for each."""
    request = Request.parse(session.body())
    services.proposer.sync()
    groups = [
        RowKey(kind, bucket, "", restore.FIRST) for kind, bucket in services.raft_node.read(methodcaller("groups"))
        if kind.startswith(conflicts.PREFIX) and request.history in ("", restore.history_of(RowKey(kind)))
    ]
    if request.do == "list":
        send_rows(session, (_listed(row) for page in _pages(services, groups, request.scope) for row in page))
    else:
        for items in (_restore if request.do == "restore" else _discard)(services, session, groups, request):
            send_rows(session, (item.result() for item in items))
    session.reply()


def _pages(services: Services, groups: list[RowKey], scope: Scope) -> Iterator[list[Row]]:
    for place in groups:
        while page := services.raft_node.read(methodcaller("after", place, restore.PAGE)):
            place = page[-1].place
            if chosen := [row for row in page if scope.includes(conflicts.original_place(row.place))]:
                yield chosen


def _item(conflict: Row) -> Item:
    return Item(conflict._replace(place=conflicts.original_place(conflict.place)), conflict)


def _listed(conflict: Row) -> dict[str, Any]:
    """Describe a conflict for a listing. The raw value is omitted, because that of an access key has its secret."""
    item, value = _item(conflict), value_of(conflict)
    is_marker = item.row.place.kind == VERSION and "cid" not in value
    return {
        **restore.describe(item.row), "history": restore.history_of(conflict.place),
        "change": "remove" if item.removed_seq is not None else "delete-marker" if is_marker else "write",
        "cid": value.get("cid"), "size": value.get("size", 0), "written": value["at"] / 1000 if "at" in value else None,
    }


def _restore(services: Services, session: Session, groups: list[RowKey], request: Request) -> Iterator[list[Item]]:
    if not request.history:  # otherwise a repeated restore would undo the previous one
        groups = [it for it in groups if not restore.history_of(it).startswith(restore.DISPLACED)]
    restorer = Restorer(services, session, MergePolicy(True, request.force), request.displaced)
    unknown = sorted({conflicts.original_place(it).kind for it in groups} - {kind for kind, _ in _ORDER})
    for kind, is_removal in (*_ORDER, *((kind, it) for kind in unknown for it in (False, True))):
        for page in _pages(services, [it for it in groups if conflicts.original_place(it).kind == kind], request.scope):
            if items := [item for item in map(_item, page) if (item.removed_seq is not None) is is_removal]:
                restorer.apply(items)
                yield items


def _discard(services: Services, session: Session, groups: list[RowKey], request: Request) -> Iterator[list[Item]]:
    for page in _pages(services, groups, request.scope):
        items = list(map(_item, page))
        changes = [Change(((row.place, None),), ((row.place, row.seq),)) for row in page]
        for item, outcome in zip(items, submit(services, changes), strict=True):
            item.outcome = restore.UNCHANGED if isinstance(outcome, RowKey) else restore.DISCARDED
        log.info("discarded conflicts", extra={"rows": len(items)})
        yield items


def transfer_leader(services: Services, session: Session, line: Line) -> None:
    """LEADER: transfer leadership to the named voter, or to any other voter if none is named."""
    wanted = wire.parse_json(session.body(), dict).get("member", "")
    if not isinstance(wanted, str):
        raise errors.ProtocolError("member is the name or id of a node")
    leader = services.ledger.transfer_leadership(find_member(services, wanted).id if wanted else "")
    session.reply(wire.dump_json({"id": leader, "name": services.cluster.name_of(leader)}))


def accept_loss(services: Services, session: Session, line: Line) -> None:
    """ACCEPTLOSS: accept the loss of metadata, so that buckets become available and garbage collection resumes."""
    session.reply(wire.dump_json({"accepted": services.ledger.accept_loss()}))
