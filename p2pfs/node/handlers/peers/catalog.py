"""Handles the requests with which members replicate the pin catalog (docs/internals/CATALOG.md)."""

from __future__ import annotations

from p2pfs import errors, green
from p2pfs.catalog import snapshot
from p2pfs.catalog.anti_entropy import format_digests
from p2pfs.catalog.pins import PARTITIONS, in_batches, split_digests
from p2pfs.catalog.replicated_catalog import BATCH
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import member_id
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line


def pin(services: Services, session: Session, line: Line) -> None:
    """PIN: merge catalog records durably. An empty request asks for this node's watermarks and catalog size."""
    replicated_catalog = services.replicated_catalog
    records = replicated_catalog.parse_records(session.body())
    refused = sum(map(replicated_catalog.is_too_far_ahead, records))
    changed = replicated_catalog.merge_remote(records, member_id(session))
    full = replicated_catalog.count_rejected(records)
    response = {"changed": changed, "refused": refused, "full": full}
    if changed < len(records) and (tombstone := replicated_catalog.outranking_stamp(records)):
        response["outranked_by"] = tombstone
    anti_entropy = services.anti_entropy
    summary = {} if records else {
        "seen": anti_entropy.watermarks.snapshot(), "records": anti_entropy.snapshot.records,
        "takes_snapshot": anti_entropy.snapshot.is_possible,
    }
    session.reply(wire.dump_json(response | summary))


def digests(services: Services, session: Session, line: Line) -> None:
    """DIGESTS: return one line for each catalog partition."""
    session.reply(format_digests(services.replicated_catalog.run(services.replicated_catalog.catalog.digests)))


def partition(services: Services, session: Session, line: Line) -> None:
    """BUCKET: stream a catalog partition's records that the caller is missing, then list those only the caller has."""
    number = line.args[0]
    if number >= PARTITIONS:
        raise errors.ProtocolError(f"there is no bucket {number}")
    peer_digests = split_digests(session.body())
    catalog = services.replicated_catalog
    records, peer_only = catalog.run(catalog.catalog.differences, number, peer_digests)
    for batch in in_batches(records, BATCH):
        session.part(wire.dump_json([record.to_wire() for record in batch]))
        green.sleep(0)
    session.reply(b"".join(peer_only))


def catalog_page(services: Services, session: Session, line: Line) -> None:
    """CATALOG: stream a page of the catalog's records in key order, after the given record."""
    replicated_catalog = services.replicated_catalog
    last = next(iter(replicated_catalog.parse_records(session.body())), None)
    records_left, bytes_left = snapshot.PAGE_RECORDS, snapshot.PAGE_BYTES
    while records_left and bytes_left > 0:
        records = replicated_catalog.run(replicated_catalog.catalog.records_after, last, min(BATCH, records_left))
        records = next(in_batches(records, BATCH), [])
        if not records:
            break
        part = b"[%s]" % b",".join(record.to_bytes() for record in records)
        session.part(part)
        last, records_left, bytes_left = records[-1], records_left - len(records), bytes_left - len(part)
    session.reply()
