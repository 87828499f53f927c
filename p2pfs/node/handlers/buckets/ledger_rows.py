"""Handles ROWS and CHANGE, with which gateways read and write bucket metadata."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.rows import BUCKET_TTL_S, OBJECT, PART, parse_object
from p2pfs.buckets.transactions import changes_bucket
from p2pfs.buckets.version_pages import read_versions
from p2pfs.content.upload import Content
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.ledger.proposer import Outcome
from p2pfs.ledger.rows import RowKey, SourceRow, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import Session
from p2pfs.node.content.redundancy_policy import bucket_policy
from p2pfs.node.services import Services
from p2pfs.node.status.local_problems import readiness, unserved
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

MAX_ROWS = 1001
"""Maximum number of rows in one response: a page, plus one to show whether more follow."""


def rows(services: Services, session: Session, line: Line) -> None:
    """ROWS: answer several queries from one consistent view of the ledger.

    - `places`: the rows at these keys, or null.
    - `after`, `limit`, `until`: the next rows of one kind and bucket. The response has `is_cut` if they did not all
      fit.
    - `versions`: the arguments of `read_versions`. The response has `has_more` unless these are all.
    - `last_version`: the highest `version` among the rows of a kind, bucket and key, or 0.
    - `alias`: the arguments of `LedgerReader.aliased`.
    - `usage`: the number and total bytes of a bucket's rows of one kind.
    - `policy`: the redundancy policy for new objects of this bucket, as `[data, parity]`.
    - `leaf_bytes`: the size up to which content is one leaf with this node's chunker, and so may be sent with WRITE.
    - `readiness`: whether writes would succeed, with and without this node.
    - `webhooks`: the names in this node's `[s3] webhooks`.
    - `is_old_enough`: allow a stale read, without contacting the leader first.
    - `clock`, on its own: the node's `stamp_ms` and `confirmed_ms`.
    - `unserved`, which excludes all others: the gateways that are down.
    """
    request = wire.parse_json(session.body(), dict)
    if request.keys() == {"clock"}:
        clock = services.clock
        session.reply(wire.dump_json({"stamp_ms": clock.object_stamp_ms(), "confirmed_ms": clock.confirmed_ms()}))
        return
    if request.get("unserved"):
        session.reply(wire.dump_json({"unserved": unserved(services)}))
        return
    if not request.get("is_old_enough"):
        services.proposer.refresh()
    response = services.raft_node.read(lambda reader: run_queries(reader, request))
    services.stripes.loader.reads.note_rows(
        row[5] for name in ("places", "rows", "versions") for row in response.get(name, ()) if row
    )
    if isinstance(request.get("policy"), str):
        response["policy"] = bucket_policy(services, request["policy"])
    if request.get("readiness"):
        response["readiness"] = readiness(services)
    if request.get("leaf_bytes"):
        response["leaf_bytes"] = profile(services.config.storage.chunker).min_leaf_bytes
    if request.get("webhooks"):
        response["webhooks"] = [webhook.name for webhook in services.config.s3.webhooks]
    name, flag = ("versions", "has_more") if "versions" in response else ("rows", "is_cut")
    while len(body := wire.dump_json(response)) > wire.MAX_BLOCK and len(page := response.get(name, ())) > 1:
        response |= {name: page[: max(1, len(page) * wire.MAX_BLOCK // len(body))], flag: True}
    session.reply(body)


def run_queries(reader: LedgerReader, request: dict[str, Any]) -> dict[str, Any]:
    """Answer the queries of ROWS that read the ledger. This blocks on the disk."""
    with reader.read_transaction():
        return _run_queries(reader, request)


def _run_queries(reader: LedgerReader, request: dict[str, Any]) -> dict[str, Any]:
    response: dict[str, Any] = {}
    try:
        if "places" in request:
            matches = [reader.row(RowKey(*row_key)) for row_key in request["places"][:MAX_ROWS]]
            response["places"] = [None if row is None else row.to_wire() for row in matches]
        if "after" in request:
            limit = min(int(request.get("limit", MAX_ROWS)), MAX_ROWS)
            response["rows"] = reader.wire_after(RowKey(*request["after"]), limit, request.get("until"))
        if "versions" in request:
            bucket, key, before, limit, until = request["versions"]
            limit = max(1, min(limit, MAX_ROWS))
            page = read_versions(reader.wire_after, bucket, key, before, limit, until)
            response |= {"versions": page, "has_more": len(page) == limit}
        if "last_version" in request:
            response["last_version"] = reader.last_version(*request["last_version"])
        if "alias" in request:
            response["alias"] = reader.aliased(*map(str, request["alias"]))
        if "usage" in request:
            response["usage"] = reader.usage(*request["usage"])
    except (TypeError, ValueError, OverflowError) as error:
        raise errors.ProtocolError(f"ROWS: {str(error)[:80]}") from None
    return response


def change(services: Services, session: Session, line: Line) -> None:
    """CHANGE: commit one transaction. Returns its sequence number, or the row key whose precondition failed."""
    transaction = Txn.from_wire(wire.parse_json(session.body(), dict))
    services.raft_cluster.ensure_ledger()
    if source := transaction.source:
        outcome = _commit_copy(services, transaction._replace(source=None), source)
    else:
        outcome = orphaned_uploads.apply(services.raft_node, services.proposer, transaction)
    if changes_bucket(transaction) and not isinstance(outcome, RowKey):
        services.revoker.leases.recall(BUCKET_TTL_S)
    session.reply(wire.dump_json({"outcome": outcome}))


def _commit_copy(services: Services, change: Txn, source: SourceRow) -> Outcome:
    """Commit a row that shares the content of another.

    **Invariant.** A copy renews no block, so it is committed either while its source is unchanged, or in an upload.

    **Race.** The source is deleted after the gateway has read it. A walk finds no record for its blocks, and their
    replicas go as surplus before the copy's row arrives.
    """
    written = (parse_object(key.key, value) for key, value in change.rows if value and key.kind in (OBJECT, PART))
    copy = next((obj for obj in written if obj.cid == source.cid), None)
    if copy is None:
        return services.proposer.commit(change)
    outcome = services.proposer.commit(change._replace(seen=(*change.seen, (source.row_key, source.seq))))
    if outcome != source.row_key:
        return outcome
    content = Content(CID.parse(copy.cid), copy.parsed_coding)
    with services.uploads.reopen(content, services.config.cluster.replicas) as upload:
        return upload.commit(lambda: services.proposer.commit(change))
