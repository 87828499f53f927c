"""Handles OBJECTS, which batches the S3 gateway's reads of objects to share round trips."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.buckets import OBJECT, value_of
from p2pfs.core.meta.ledger import RowKey
from p2pfs.core.protocol import object_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.services import Services

MAX_OBJECTS = 32
"""Maximum number of objects in one response."""


def objects(services: Services, session: Session, line: Line) -> None:
    """OBJECTS: return the newest version of each key, with its content if requested, small and quickly available."""
    requests = wire.parse_json(session.body(), list)
    try:
        lookups = [
            (RowKey(OBJECT, str(bucket), str(key)), bool(with_content)) for bucket, key, with_content in requests
        ]
    except (TypeError, ValueError):
        raise errors.ProtocolError("OBJECTS requires a bucket, a key, and whether to include the content") from None
    if len(lookups) > MAX_OBJECTS:
        raise errors.TooBig(f"{len(lookups)} objects were requested; the limit is {MAX_OBJECTS} per request")
    services.proposer.refresh()
    by_key = services.raft_node.read(lambda reader: reader.rows_at(row_key for row_key, _ in lookups))
    rows = [by_key.get(row_key) for row_key, _ in lookups]
    cids: list[CID | None] = []
    for row, (_, with_content) in zip(rows, lookups, strict=True):
        value = value_of(row) if row is not None and with_content else {}
        is_small = value.get("cid") and value.get("size", 0) <= wire.MAX_SMALL
        cids.append(CID.parse(value["cid"]) if is_small else None)
    contents: dict[CID, bytes] = {}
    if any(cids):
        with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
            contents = dict(services.small_reader.read([cid for cid in cids if cid], scratch, search=False))
    session.reply(object_batch.pack([
        (None if row is None else row.to_wire(), None if cid is None else contents.get(cid))
        for row, cid in zip(rows, cids, strict=True)
    ]))
