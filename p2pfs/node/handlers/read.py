"""Handles the read-only user requests. Uploads are in `store.py`, and operator requests in `admin.py`."""

from __future__ import annotations

import importlib
import math
import os
import socket
import time
from collections.abc import Iterable
from stat import S_ISSOCK
from typing import Any

from p2pfs import errors, green, metrics
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import RAW
from p2pfs.core.meta.buckets import SCHEME, split_name, value_of
from p2pfs.core.meta.ledger import Row
from p2pfs.core.meta.pins import Pin
from p2pfs.core.meta.tree_size import content_size
from p2pfs.core.protocol import block_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.partial_send import offer
from p2pfs.net.server import Session
from p2pfs.node.handlers import status as handlers_status
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta.objects import Objects
from p2pfs.node.meta.resolve import Found, Resolver
from p2pfs.node.transfer.progress import Work, reporting
from p2pfs.node.transfer.reader import Transfer

PART_S = 0.5
"""How often a long-running request sends a part to show that it is making progress."""
LINES_BYTES = 64 * 1024


def find(services: Services, line: Line) -> Found:
    """Resolve the REF in the request's first argument."""
    return names(services).find(line.args[0])


def names(services: Services) -> Resolver:
    """Return the resolver for REFs in user requests."""
    grace_s = services.config.storage.gc_grace
    return Resolver(services.replicated_catalog, services.fetcher, services.anti_entropy, objects(services), grace_s)


def objects(services: Services) -> Objects:
    """Return the interface to the objects in buckets."""
    return Objects(services.raft_node, services.proposer, services.clock.object_stamp_ms)


def send_rows(session: Session, rows: Iterable[dict[str, Any]]) -> None:
    """Send rows as JSON lines, batched into parts. A part is flushed when it is full or half a second old."""
    gathered: list[bytes] = []
    size, last = 0, time.monotonic()
    for row in rows:
        gathered.append(wire.dump_json(row) + b"\n")
        size += len(gathered[-1])
        if size >= LINES_BYTES or time.monotonic() - last >= PART_S:
            session.part(b"".join(gathered))
            gathered, size, last = [], 0, time.monotonic()
            green.sleep(0)
    if gathered:
        session.part(b"".join(gathered))


def read(services: Services, session: Session, line: Line) -> None:
    """READ: stream a byte range of a file, block by block."""
    found = find(services, line)
    _, offset, length = line.args
    size = services.reader.file_size(found.cid)
    stop = size if length is None else min(size, offset + length)
    sent = 0
    for piece in services.reader.stream(found.cid, min(offset, size), stop, session.whose):
        for start in range(0, len(piece), wire.MAX_PART):
            session.part(piece[start : start + wire.MAX_PART])
        sent += len(piece)
    session.reply(wire.dump_json({"cid": str(found.cid), "size": size, "sent": sent}))


def reads(services: Services, session: Session, line: Line) -> None:
    """READS: return single-block small files from any node, except those that `SmallReader.read` omits."""
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    # The buffer is scratch space for disk reads, and also accounts for the memory that a slow reader ties up.
    with services.paced_buffers.of(session.whose).buffer() as scratch:
        session.reply(block_batch.pack(services.small.read(cids, scratch)))


def fetch(services: Services, session: Session, line: Line) -> None:
    """FETCH: make the file behind the passed descriptor equal to the stored file."""
    fd = session.take_descriptor()
    transfer = Transfer()
    try:
        found = find(services, line)
        with reporting(session, lambda: {"bytes": transfer.bytes, "size": transfer.size}, transfer.fail):
            services.reader.fetch_into(found.cid, fd, transfer)
    finally:
        os.close(fd)
    session.reply(wire.dump_json({"cid": str(found.cid), "size": transfer.size, "kept_bytes": transfer.kept_bytes}))


def pour(services: Services, session: Session, line: Line) -> None:
    """POUR: write a byte range of a file directly to an HTTP client's socket, for as long as the client keeps up.

    The data bypasses the gateway process, which requests again whatever a slow client has not accepted. The response is
    `{sent, is_gone}`; `sent` is less than requested if the client was slow or disconnected.
    """
    _, offset, length = line.args
    sent, is_gone, work = 0, False, Work()
    # Close the socket before responding: the gateway can only reset the connection if it holds the last descriptor.
    with socket.socket(fileno=session.take_descriptor(S_ISSOCK, "a connection")) as client, \
            reporting(session, lambda: {"bytes": sent, "size": length}, work.fail):
        for piece in services.reader.stream(find(services, line).cid, offset, offset + length, session.whose):
            work.check()
            try:
                taken = offer(client, piece)
            except OSError:
                is_gone = True
                break
            sent += taken
            if taken < len(piece):
                break
    session.traffic.sent_bytes += sent
    session.reply(wire.dump_json({"sent": sent, "is_gone": is_gone}))


def resolve_ref(services: Services, session: Session, line: Line) -> None:
    """RESOLVE: resolve a REF, reading only the blocks along its path. A small file's content is sent inline."""
    found = find(services, line)
    if found.cid.codec == RAW:
        with services.paced_buffers.of(session.whose).buffer() as view:
            size = services.reader.block(found.cid, view)
            if size <= wire.MAX_SMALL:
                session.part(view[:size])
        entry: dict[str, Any] = {"type": "file", "size": size}
    else:
        entry = services.reader.entry(found.cid)
    if found.place is not None:
        entry = {**entry, "is_object": True}
    trail = [str(cid) for cid in found.trail]
    session.reply(wire.dump_json({"cid": str(found.cid), **entry, "trail": trail}))


def block(services: Services, session: Session, line: Line) -> None:
    """BLOCK: return a verified block from any node."""
    with services.paced_buffers.of(session.whose).buffer() as view:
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
            return services.reader.entries(names(services).pin_without_bucket(ref, error).cid)
    else:
        try:
            return services.reader.entries(find(services, line).cid)
        except errors.NotFound:
            if not backend.has_bucket(split_name(ref)[0]):
                raise
    return map(_object_row, backend.listed(*split_name(ref)))


def _object_row(row: Row) -> dict[str, Any]:
    value = value_of(row)
    return {"name": row.place.key, "cid": value["cid"], "type": "file", "size": value.get("size", 0)}


def pin_row(pin: Pin) -> dict[str, Any]:
    """Return the user-facing JSON form of a pin."""
    return {
        "cid": str(pin.cid), "name": pin.name, "size": pin.size, "sha256": pin.sha256, "replicas": pin.replicas,
        "blocks": pin.blocks, "created": pin.created,
        **({} if pin.expires is None else {"expires": pin.expires / 1000}),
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
    found = find(services, line)
    reader = services.reader
    entry = reader.entry(found.cid)
    blocks, total = reader.figures(found.cid)
    named = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, found.cid)
    row: dict[str, Any] = {
        "cid": str(found.cid), **entry, "blocks": blocks, "bytes": total, "entries": None, "target": None,
        "sha256": None, "pins": [], "total_size": entry["size"], "created": None,
        "expires": max((pin.expires or math.inf for pin in named), default=math.inf) / 1000,
    }
    if entry["type"] == "directory":
        row["entries"] = sum(1 for _ in dag.entries(services.fetcher.branch, found.cid))
        row["total_size"] = named[0].size if named else content_size(services.fetcher.branch, found.cid)
    if entry["type"] == "symlink":
        target = dag.symlink_target(found.cid, services.fetcher.branch(found.cid))
        row["target"] = target.decode("utf-8", "surrogateescape")
    if math.isinf(row["expires"]):
        row["expires"] = None
    for pin in named:
        row["created"] = row["created"] or pin.created
        row["pins"].append(pin.name)
        row["sha256"] = row["sha256"] or pin.sha256
    if found.place is not None:
        row["pins"].append(f"{SCHEME}{found.place.bucket}/{found.place.key}")
    session.reply(wire.dump_json(row))


def export(services: Services, session: Session, line: Line) -> None:
    """EXPORT: stream a DAG as a CAR file."""
    found = find(services, line)
    gathered: list[bytes] = []
    blocks = -1
    for piece in services.reader.export(found.cid, session.whose):
        # Send a header or frame prefix in the same part as the block that follows it.
        if isinstance(piece, bytes):
            gathered.append(piece)
            blocks += 1
            continue
        for start in range(0, max(1, len(piece)), wire.MAX_PART - 256):
            session.part(b"".join(gathered), piece[start : start + wire.MAX_PART - 256])
            gathered = []
    if gathered:
        session.part(b"".join(gathered))
    session.reply(wire.dump_json({"cid": str(found.cid), "blocks": max(blocks, 0)}))


def explain(services: Services, session: Session, line: Line) -> None:
    """EXPLAIN: list each block with the nodes that should hold it and those that do."""
    found = find(services, line)
    summary = handlers_status.Summary(services, found.cid)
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
