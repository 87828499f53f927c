"""Handles the read-only user requests. Uploads are in `store_content.py`, and operator requests in
`operator_requests.py`.
"""

from __future__ import annotations

import importlib
import math
import os
import socket
import sys
import time
from collections.abc import Iterable
from contextlib import closing
from stat import S_ISSOCK
from typing import Any

from p2pfs import errors, green, metrics
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import SCHEME, split_name
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import RAW
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.meta.pins import Pin
from p2pfs.core.meta.tree_size import content_size
from p2pfs.core.protocol import block_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.partial_send import send_partial_in
from p2pfs.net.server import Session
from p2pfs.node.handlers import status as handlers_status
from p2pfs.node.handlers.explain import ExplainReport, protection_of
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta.bucket_objects import Objects
from p2pfs.node.meta.resolve_ref import ResolvedRef, Resolver
from p2pfs.node.transfer.progress import Work, report_progress
from p2pfs.node.transfer.reader import Chunks, FileDownload

FLUSH_INTERVAL_S = 0.5
"""How often a long-running request sends a part to show that it is making progress."""
FLUSH_BYTES = 64 * 1024


def find(services: Services, line: Line) -> ResolvedRef:
    """Resolve the REF in the request's first argument."""
    return resolver(services).find(line.args[0])


def find_plain(services: Services, line: Line) -> ResolvedRef:
    """Like `find`, for a request whose caller takes the CID for the content. Raises Encrypted."""
    resolved = find(services, line)
    if resolved.encrypted is None:
        return resolved
    way = "p2pfs-cli get 0.2 or later, or an S3 client" if seals.is_managed(resolved.encrypted["seal"]) else (
        "an S3 client and its key (SSE-C)"
    )
    raise errors.Encrypted(f"{line.args[0][:200]!r} is encrypted, and its blocks are ciphertext; read it with {way}")


def resolver(services: Services) -> Resolver:
    """Return the resolver for REFs in user requests."""
    grace_s = services.config.storage.gc_grace
    return Resolver(services.replicated_catalog, services.fetcher, services.anti_entropy, objects(services), grace_s)


def objects(services: Services) -> Objects:
    """Return the interface to the objects in buckets."""
    return Objects(services.raft_node, services.proposer, services.clock.object_stamp_ms)


def send_rows(session: Session, rows: Iterable[dict[str, Any]]) -> None:
    """Send rows as JSON lines, batched into parts. A part is flushed when it is full or half a second old."""
    pending: list[bytes] = []
    size, last = 0, time.monotonic()
    for row in rows:
        pending.append(wire.dump_json(row) + b"\n")
        size += len(pending[-1])
        if size >= FLUSH_BYTES or time.monotonic() - last >= FLUSH_INTERVAL_S:
            session.part(b"".join(pending))
            pending, size, last = [], 0, time.monotonic()
            green.sleep(0)
    if pending:
        session.part(b"".join(pending))


def read(services: Services, session: Session, line: Line) -> None:
    """READ: stream a byte range of a file, block by block."""
    resolved = find_plain(services, line)
    _, offset, length = line.args
    stop = sys.maxsize if length is None else offset + length
    if resolved.cid.is_leaf:  # only reading it gives its size
        with services.paced_buffers.share_for(session.quota_key).buffer() as view:
            size = services.reader.block(resolved.cid, view)
            sent = send_parts(session, [view[:size][offset:stop]])
    else:
        size = services.reader.file_size(resolved.cid)
        chunks = services.reader.stream(resolved.cid, min(offset, size), min(stop, size), session.quota_key)
        sent = send_parts(session, chunks)
    session.reply(wire.dump_json({"cid": str(resolved.cid), "size": size, "sent": sent}))


def send_parts(session: Session, chunks: Iterable[memoryview]) -> int:
    """Send chunks as parts, and return their total length."""
    sent = 0
    for chunk in chunks:
        for start in range(0, len(chunk), wire.MAX_PART):
            session.part(chunk[start : start + wire.MAX_PART])
        sent += len(chunk)
    return sent


def read_batch(services: Services, session: Session, line: Line) -> None:
    """READS: return single-block small files from any node, except those that `SmallReader.read` omits."""
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    # The buffer is scratch space for disk reads, and also accounts for the memory that a slow reader ties up.
    with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
        session.reply(block_batch.pack(services.small_reader.read(cids, scratch)))


def fetch(services: Services, session: Session, line: Line) -> None:
    """FETCH: make the file behind the passed descriptor equal to the stored file."""
    fd = session.take_descriptor()
    transfer = FileDownload()
    try:
        resolved = find_plain(services, line)
        with report_progress(session, lambda: {"bytes": transfer.bytes, "size": transfer.size}, transfer.fail):
            services.reader.fetch_into(resolved.cid, fd, transfer)
    finally:
        os.close(fd)
    session.reply(wire.dump_json({"cid": str(resolved.cid), "size": transfer.size, "kept_bytes": transfer.kept_bytes}))


def stream_to_socket(services: Services, session: Session, line: Line) -> None:
    """POUR: write a byte range of a file directly to an HTTP client's socket, for as long as the client keeps up.

    The data bypasses the gateway process, which requests again whatever a slow client has not accepted. The response is
    `{sent, is_gone}`; `sent` is less than requested if the client was slow or disconnected.
    """
    _, offset, length = line.args

    def chunks() -> Chunks:
        yield from services.reader.stream(find_plain(services, line).cid, offset, offset + length, session.quota_key)

    send_directly(services, session, chunks(), length)


def send_directly(services: Services, session: Session, chunks: Chunks, length: int) -> None:
    """Write `length` bytes to the socket that came with the request, and respond as POUR does."""
    sent, is_gone, work = 0, False, Work()
    # Close the socket before responding: the gateway can only reset the connection if it holds the last descriptor.
    with socket.socket(fileno=session.take_descriptor(S_ISSOCK, "a connection")) as client, closing(chunks), \
            report_progress(session, lambda: {"bytes": sent, "size": length}, work.fail):
        for chunk in chunks:
            work.check()
            try:
                accepted = send_partial_in(services.send_threads.run, client, chunk)
            except OSError:
                is_gone = True
                break
            sent += accepted
            if accepted < len(chunk):
                break
    session.traffic.sent_bytes += sent
    session.reply(wire.dump_json({"sent": sent, "is_gone": is_gone}))


def resolve_ref(services: Services, session: Session, line: Line) -> None:
    """RESOLVE: resolve a REF, reading only the blocks along its path. A small file's content is sent inline."""
    resolved = find_plain(services, line)
    if resolved.cid.codec == RAW:
        with services.paced_buffers.share_for(session.quota_key).buffer() as view:
            size = services.reader.block(resolved.cid, view)
            if size <= wire.MAX_SMALL:
                session.part(view[:size])
        entry: dict[str, Any] = {"type": "file", "size": size}
    else:
        entry = services.reader.entry(resolved.cid)
    if resolved.row_key is not None:
        entry = {**entry, "is_object": True}
    trail = [str(cid) for cid in resolved.trail]
    session.reply(wire.dump_json({"cid": str(resolved.cid), **entry, "trail": trail}))


def block(services: Services, session: Session, line: Line) -> None:
    """BLOCK: return a verified block from any node."""
    with services.paced_buffers.share_for(session.quota_key).buffer() as view:
        length = services.reader.block(line.args[0], view)
        with view[:length] as data:
            session.reply(data)


def list_entries(services: Services, session: Session, line: Line) -> None:
    """LIST: list a directory's entries, a bucket's objects under a key prefix, or, for `s3://`, all buckets."""
    send_rows(session, _entries(services, line))
    session.reply()


def _entries(services: Services, line: Line) -> Iterable[dict[str, Any]]:
    ref, backend = line.args[0], objects(services)
    if ref == SCHEME:
        return backend.buckets()
    if ref.startswith(SCHEME):
        try:
            backend.bucket(split_name(ref)[0])
        except (errors.NotFound, errors.Unready) as error:
            return services.reader.entries(resolver(services).pin_without_bucket(ref, error).cid)
    else:
        try:
            return services.reader.entries(find(services, line).cid)
        except errors.NotFound:
            if not backend.has_bucket(split_name(ref)[0]):
                raise
    return map(_object_row, backend.list_objects(*split_name(ref)))


def _object_row(row: Row) -> dict[str, Any]:
    value = value_of(row)
    return {"name": row.row_key.key, "cid": value["cid"], "type": "file", "size": seals.plain_size(value)}


def pin_row(pin: Pin) -> dict[str, Any]:
    """Return the user-facing JSON form of a pin."""
    return {
        "cid": str(pin.cid), "name": pin.name, "size": pin.size, "sha256": pin.sha256, "replicas": pin.replicas,
        "blocks": pin.blocks, "created": pin.created,
        **({} if pin.expires is None else {"expires": pin.expires / 1000}),
        **({} if pin.coding is None else {"coding": str(pin.coding)}),
    }


def pins(services: Services, session: Session, line: Line) -> None:
    """PINS: list all pins, newest first."""
    def rows() -> Iterable[dict[str, Any]]:
        after = None
        while page := services.replicated_catalog.run(services.replicated_catalog.catalog.pins, after, 1000):
            yield from map(pin_row, page)
            after = page[-1]

    send_rows(session, rows())
    session.reply()


def stat(services: Services, session: Session, line: Line) -> None:
    """STAT: return the size, block count and other details of a root or of a path inside it."""
    session.reply(wire.dump_json(describe(services, find_plain(services, line))))


def describe(services: Services, resolved: ResolvedRef) -> dict[str, Any]:
    """Return the response to STAT."""
    reader = services.reader
    entry = reader.entry(resolved.cid)
    blocks, total = reader.totals(resolved.cid)
    root_pins = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, resolved.cid)
    row: dict[str, Any] = {
        "cid": str(resolved.cid), **entry, "blocks": blocks, "bytes": total, "entries": None, "target": None,
        "sha256": None, "pins": [], "total_size": entry["size"], "created": None,
        "expires": max((pin.expires or math.inf for pin in root_pins), default=math.inf) / 1000,
    }
    if entry["type"] == "directory":
        row["entries"] = sum(1 for _ in dag.entries(services.fetcher.branch, resolved.cid))
        row["total_size"] = root_pins[0].size if root_pins else content_size(services.fetcher.branch, resolved.cid)
    if entry["type"] == "symlink":
        target = dag.symlink_target(resolved.cid, services.fetcher.branch(resolved.cid))
        row["target"] = target.decode("utf-8", "surrogateescape")
    if math.isinf(row["expires"]):
        row["expires"] = None
    for pin in root_pins:
        row["created"] = row["created"] or pin.created
        row["pins"].append(pin.name)
        row["sha256"] = row["sha256"] or pin.sha256
    if resolved.row_key is not None:
        row["pins"].append(f"{SCHEME}{resolved.row_key.bucket}/{resolved.row_key.key}")
    if coding := protection_of(services, resolved, root_pins).coding:
        row["coding"] = str(coding)
    return row


def export(services: Services, session: Session, line: Line) -> None:
    """EXPORT: stream a DAG as a CAR file."""
    resolved = find_plain(services, line)
    pending: list[bytes] = []
    blocks = -1
    for chunk in services.reader.export(resolved.cid, session.quota_key):
        # Send a header or frame prefix in the same part as the block that follows it.
        if isinstance(chunk, bytes):
            pending.append(chunk)
            blocks += 1
            continue
        for start in range(0, max(1, len(chunk)), wire.MAX_PART - 256):
            session.part(b"".join(pending), chunk[start : start + wire.MAX_PART - 256])
            pending = []
    if pending:
        session.part(b"".join(pending))
    session.reply(wire.dump_json({"cid": str(resolved.cid), "blocks": max(blocks, 0)}))


def explain(services: Services, session: Session, line: Line) -> None:
    """EXPLAIN: list each block with the nodes that should hold it and those that do."""
    resolved = find(services, line)
    root_pins = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, resolved.cid)
    summary = ExplainReport(services, resolved.cid, protection_of(services, resolved, root_pins))
    send_rows(session, summary.rows())
    session.reply(wire.dump_json(summary.result()))


def peers(services: Services, session: Session, line: Line) -> None:
    """PEERS: list all members."""
    send_rows(session, handlers_status.peer_rows(services))
    session.reply()


def status(services: Services, session: Session, line: Line) -> None:
    """STATUS: report the health of this node and of the cluster."""
    session.reply(wire.dump_json(handlers_status.status(services)))


def metrics_text(services: Services, session: Session, line: Line) -> None:
    """METRICS: refresh the gauges, and return all metrics in the Prometheus text format."""
    handlers_status.refresh_gauges(services)
    handlers_status.refresh_limits(services)
    services.local.run(importlib.import_module, "prometheus_client")  # the first import would stall the event loop
    session.reply(metrics.render())
