"""Handles WRITE and OBJECTS, which batch the S3 gateway's small objects to share fsyncs and round trips."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import multihash
from p2pfs.core.ipld.profile import profile
from p2pfs.core.meta.buckets import OBJECT, value_of
from p2pfs.core.meta.ledger import MAX_VALUE_BYTES, Change, RowKey
from p2pfs.core.protocol import object_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.session import Session
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta.proposer import check_quota
from p2pfs.node.transfer.replicate import Copies

MAX_OBJECTS = 32
"""Maximum number of objects in one response."""


def write(services: Services, session: Session, line: Line) -> None:
    """WRITE: store the contents durably, then commit their transactions with each content's CID in the first row.

    Errors are reported separately for each object.
    """
    wanted = object_batch.unpack(session.body())
    contents = [data for _, data in wanted if data is not None]
    if len(contents) < len(wanted) or any(len(data) > wire.MAX_SMALL for data in contents):
        raise errors.ProtocolError(f"WRITE is for contents of up to {wire.MAX_SMALL} bytes")
    services.replicated_catalog.check_space()
    services.raft_cluster.need()
    answers: list[dict[str, Any]] = []
    named: list[tuple[dict[str, Any], Change]] = []
    for (change, _), (cid, kept) in zip(wanted, _keep(services, contents), strict=True):
        try:
            if isinstance(kept, errors.P2pfsError):
                raise kept
            answer = {"cid": str(cid), "replicas": len(kept.holders)}
            if change is not None:
                named.append((answer, _named(Change.from_wire(change), answer)))
        except errors.P2pfsError as error:
            answer = {"error": [error.token, str(error)]}
        answers.append(answer)
    outcomes = services.proposer.change_all([change for _, change in named]) if named else []
    for (answer, _), outcome in zip(named, outcomes, strict=True):
        try:
            check_quota(outcome)
            answer["outcome"] = outcome
        except errors.NoSpace as error:
            answer["error"] = [error.token, str(error)]
    session.reply(wire.dump_json(answers))


def _keep(services: Services, contents: list[memoryview]) -> list[tuple[CID, Copies | errors.P2pfsError]]:
    config, cluster = services.config, services.cluster
    hash_code = profile(config.storage.chunker, config.storage.hash).hash_code
    blocks = [(CID(RAW, multihash(hash_code, data)), data) for data in contents]
    while True:
        copies, members = config.cluster.replicas, cluster.order(0)
        quorum = min(copies, cluster.quorum(config.cluster.write_quorum))
        kept = services.replicator.put_small(blocks, cluster.limited(copies), quorum)
        if cluster.order(0) == members:  # otherwise the owners have changed, or a lone node now has peers
            return [(cid, it) for (cid, _), it in zip(blocks, kept, strict=True)]


def _named(change: Change, kept: dict[str, Any]) -> Change:
    """Return the transaction with the content's CID added to its first row."""
    (place, value), *others = change.rows or ((RowKey(""), None),)
    if value is None:
        raise errors.ProtocolError("the first row of a change in WRITE is the one that names the content")
    value = wire.dump_json({**wire.parse_json(value.encode(), dict), **kept, "blocks": 1}).decode()
    if len(value) > MAX_VALUE_BYTES:
        raise errors.TooBig(f"the object's metadata takes {len(value)} bytes; the limit is {MAX_VALUE_BYTES}")
    return change._replace(rows=((place, value), *others))


def objects(services: Services, session: Session, line: Line) -> None:
    """OBJECTS: return the newest version of each key, with its content if requested, small and quickly available."""
    wishes = wire.parse_json(session.body(), list)
    try:
        places = [(RowKey(OBJECT, str(bucket), str(key)), bool(is_read)) for bucket, key, is_read in wishes]
    except (TypeError, ValueError):
        raise errors.ProtocolError("OBJECTS requires a bucket, a key, and whether to include the content") from None
    if len(places) > MAX_OBJECTS:
        raise errors.TooBig(f"{len(places)} objects were requested; the limit is {MAX_OBJECTS} per request")
    services.proposer.refresh()
    there = services.raft_node.read(lambda reader: reader.rows_at(place for place, _ in places))
    rows = [there.get(place) for place, _ in places]
    cids: list[CID | None] = []
    for row, (_, is_read) in zip(rows, places, strict=True):
        value = value_of(row) if row is not None and is_read else {}
        is_small = value.get("cid") and value.get("size", 0) <= wire.MAX_SMALL
        cids.append(CID.parse(value["cid"]) if is_small else None)
    found: dict[CID, bytes] = {}
    if any(cids):
        with services.paced_buffers.of(session.whose).buffer() as scratch:
            found = dict(services.small.read([cid for cid in cids if cid], scratch, is_patient=False))
    session.reply(object_batch.pack([
        (None if row is None else row.to_wire(), None if cid is None else found.get(cid))
        for row, cid in zip(rows, cids, strict=True)
    ]))
