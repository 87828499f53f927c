"""Handles OBJECTS and LEAVES, which batch the S3 gateway's reads to share round trips, and LISTOBJECTS."""

from __future__ import annotations

import contextlib
import os
from stat import S_ISSOCK

from p2pfs import errors
from p2pfs.buckets.bucket_objects import listed_objects
from p2pfs.buckets.names import check_text, split_name
from p2pfs.buckets.rows import OBJECT, object_of
from p2pfs.content.reading.small_reads import LeafRange, send_leaves
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.responses import decode_head, send_rows
from p2pfs.node.services import Services
from p2pfs.protocol import object_batch, wire
from p2pfs.protocol.wire import Line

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
    if any(is_wanted for _, is_wanted in lookups):
        services.paced_buffers.refuse_overload()  # later, the gateway could only cut its response off
    services.proposer.refresh()
    by_key = services.raft_node.read(lambda reader: reader.rows_at(row_key for row_key, _ in lookups))
    rows = [by_key.get(row_key) for row_key, _ in lookups]
    services.stripes.loader.reads.note_rows(row.value for row in by_key.values())
    cids = [_small_cid(row) if row and is_wanted else None for row, (_, is_wanted) in zip(rows, lookups, strict=True)]
    contents: dict[CID, bytes] = {}
    if any(cids):
        with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
            contents = dict(services.small_reader.read([cid for cid in cids if cid], scratch, search=False))
    session.reply(object_batch.pack([
        (None if row is None else row.to_wire(), None if cid is None else contents.get(cid))
        for row, cid in zip(rows, cids, strict=True)
    ]))


def _small_cid(row: Row) -> CID | None:
    obj = object_of(row)
    return CID.parse(obj.cid) if obj.cid and obj.size <= wire.MAX_SMALL else None


def leaves(services: Services, session: Session, line: Line) -> None:
    """LEAVES: write a range of each leaf to the socket that was passed for it, as far as that takes no waiting.

    The request is a list of `[cid, size, offset, length]`, each with an optional head as for POURHEAD. The response
    lists the bytes sent to each socket.
    """
    requests = wire.parse_json(session.body(), list)
    if len(requests) > MAX_OBJECTS:
        raise errors.ProtocolError(f"{len(requests)} leaves were requested; the limit is {MAX_OBJECTS} per request")
    # Close the sockets before responding: the gateway can only reset a connection if it holds the last descriptor.
    with contextlib.ExitStack() as stack:
        fds = []
        for _ in requests:
            fds.append(session.take_descriptor(S_ISSOCK, "a connection"))
            stack.callback(os.close, fds[-1])
        ranges = list(map(_leaf_range, requests, fds))
        if sum(it.size for it in ranges) > wire.MAX_BLOCK:
            raise errors.TooBig(f"the leaves of one request must not total more than {wire.MAX_BLOCK} bytes")
        with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
            sent = send_leaves(services.local, services.fetcher, ranges, scratch)
    session.traffic.sent_bytes += sum(max(0, count - len(it.head)) for count, it in zip(sent, ranges, strict=True))
    session.reply(wire.dump_json(sent))


def _leaf_range(request: object, fd: int) -> LeafRange:
    match request:
        case [str(text), int(size), int(offset), int(length), *head] if 0 <= offset < offset + length <= size:
            cid = CID.parse(text)
            if cid.codec == RAW and not cid.is_identity and not os.get_blocking(fd):
                return LeafRange(cid, size, offset, offset + length, fd, decode_head(head[0] if head else ""))
    raise errors.ProtocolError("LEAVES requires a raw CID, its size, a range within it, and a non-blocking socket")


def list_objects(services: Services, session: Session, line: Line) -> None:
    """LISTOBJECTS: list the objects with a key prefix, optionally with older versions, or with their keys."""
    match request := wire.parse_json(session.body(), dict):
        case {"prefix": str(name), "versions": bool(with_versions)}:
            bucket, prefix = split_name(check_text(name))
        case _:
            raise errors.ProtocolError("LISTOBJECTS requires a prefix, and whether to include versions")
    backend = services.objects
    rows = (backend.list_versions if with_versions else backend.list_objects)(bucket, prefix)
    rows = services.stripes.loader.reads.noting(rows)
    send_rows(session, listed_objects(services.master_keys, rows, with_keys=request.get("keys") is True))
    session.reply()
