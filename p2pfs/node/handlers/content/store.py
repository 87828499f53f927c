"""Handles STORE and IMPORT, which read streamed content, report progress, and respond with a receipt."""

from __future__ import annotations

import functools
from typing import Any

from p2pfs import errors
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import MAX_COUNT, Pin
from p2pfs.content.upload import Upload
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import SHA2_256, code_of, digest_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.content.pin_upload import coding_fields, commit_pins, new_pin, written_replicas
from p2pfs.node.content.redundancy_policy import requested_policy, require_capacity
from p2pfs.node.content.store_records import PartReader, RecordParser, ingest_progress, new_intake, reading_own_blocks
from p2pfs.node.handlers.requests import check_pin_name, effective_rights, read_options
from p2pfs.node.pins import retention
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line


def store(services: Services, session: Session, line: Line) -> None:
    """STORE: build and replicate the DAG, then pin its root."""
    options = read_options(session.body(), retention.OPTIONS)
    retention.check(effective_rights(session, options), options)
    session.title = options.get("name", "")
    check_pin_name(services, session.title)
    is_pinned, is_dry_run = options.get("pinned", True), options.get("dry_run", False)
    (services.replicated_catalog.check_space if is_pinned else services.uploads.check_disk)()
    policy = requested_policy(services, options)
    if policy.is_coded and "parity" in options and is_pinned:
        require_capacity(services, policy)
    upload = services.uploads.open_upload(
        policy, chunker=options.get("chunker"), hash=options.get("hash"), is_one_of_many=not is_pinned,
        dry_run=is_dry_run,
    )
    with reading_own_blocks(), ingest_progress(session, ingest := upload.ingest), upload:
        _preload_previous_version(services, options.get("name", ""))
        parser = RecordParser(session, ingest, new_intake(services, session, ingest), options.get("sha256", True))
        link, sha256 = parser.read()
        notes = parser.read_notes() if options.get("notes") else None
        upload.finish()
        # A directory's size is the total size of its files.
        link = link._replace(size=ingest.bytes)
        receipt = {
            "cid": str(link.cid), "name": options.get("name", ""), "size": link.size, "sha256": sha256,
            "blocks": ingest.blocks, "new_blocks": ingest.new_blocks, "new_bytes": ingest.new_bytes,
            "replicas": ingest.min_replicas, "nodes": [],
        } | ({"left_out": ingest.skipped} if ingest.skipped else {}) | coding_fields(services, ingest)
        if not is_pinned and not is_dry_run:
            upload.await_sequel(link.cid)
        elif not is_dry_run:
            if notes is None and "role" in options:  # from a gateway, so no local file's mode is lost
                notes = PinNotes.unscanned()
            pin = retention.with_notes(services, new_pin(services, link, ingest.blocks, options, sha256), notes)
            commit_pins(services, upload, [pin], effective_rights(session, options))
            if "keep" in options:
                is_complete = notes.is_complete if notes else not ingest.skipped
                retention.prune_versions(services, pin, options["keep"], is_complete)
            receipt["nodes"] = sorted(services.cluster.name_of(id) for id in ingest.nodes)
            if replicas := written_replicas(services, ingest):
                receipt["disk_replicas"] = replicas
    session.reply(wire.dump_json(receipt))


def _preload_previous_version(services: Services, name: str) -> None:
    """Make its stripes available for reuse, even if the audit has not seen it yet."""
    catalog = services.replicated_catalog
    last = catalog.run(catalog.catalog.find_name, name) if name and services.stripes.here.has_parity else None
    if last is not None and last.coding is not None and last.coding.map is not None:
        services.stripes.preload(last.coding.map)


# --- import car ----------------------------------------------------------------------------------------
# Handles IMPORT, which verifies and stores the blocks of a CAR file and then pins its roots.

def import_car(services: Services, session: Session, line: Line) -> None:
    """IMPORT: send each verified block to its owners, then pin the roots, whose DAGs must be complete."""
    options = read_options(session.body())
    session.title = options.get("name", "")
    check_pin_name(services, session.title)
    services.replicated_catalog.check_space()
    policy = requested_policy(services, options)
    intake = new_intake(services, session)
    reader = car.CarReader(functools.partial(intake.read, PartReader(session)))
    if policy.is_coded and not reader.roots:  # no pin would refer to the stripes
        policy = Redundancy.of_replicas(policy.replicas)
    if policy.is_coded and "parity" in options:
        require_capacity(services, policy)
    upload = services.uploads.open_upload(
        policy, chunker=options.get("chunker"), hash=options.get("hash"), dry_run=options.get("dry_run", False)
    )
    ingest = intake.ingest = upload.ingest
    with ingest_progress(session, ingest), upload:
        for cid, data in reader:
            ingest.check()
            if not reader.roots and len(data) <= wire.MAX_SMALL:  # a backup of many small objects: batch the fsyncs
                ingest.add_branches([Block(cid, data)])
            else:
                upload.write_block(cid, data)
            del data  # the next block may take long to arrive
        ingest.flush()
        received = ingest.blocks
        try:
            pinned = [_pin_for_root(services, upload, root, options) for root in reader.roots]
        except (errors.NotFound, errors.Unavailable):
            ingest.keep_unpinned()  # another CAR may bring the rest
            upload.await_sequel()
            raise
        commit_pins(services, upload, [pin for pin, _ in pinned], effective_rights(session, options))
        if not pinned:
            upload.await_sequel()
    session.reply(wire.dump_json({
        "roots": [row for _, row in pinned], "blocks": received, "new_blocks": ingest.new_blocks,
        "new_bytes": ingest.new_bytes, "replicas": ingest.min_replicas,
    } | coding_fields(services, ingest)))


def _pin_for_root(services: Services, upload: Upload, root: CID, options: dict[str, Any]) -> tuple[Pin, dict[str, Any]]:
    """Return the pin for an imported root, and its row in the response.

    Raises NotFound if its DAG is incomplete, and Malformed if it claims a size that a pin cannot represent.
    """
    blocks = upload.include(root)
    entry = services.reader.entry(root)
    size = entry["size"] if entry["size"] is not None else services.reader.leaf_bytes(root)
    if size > MAX_COUNT:
        raise errors.Malformed(f"{root} claims to hold {size} bytes, which is impossible")
    sha256 = None
    if entry["type"] == "file" and root.is_leaf and code_of(root.multihash) == SHA2_256:
        sha256 = digest_of(root.multihash).hex()
    pin = new_pin(services, DagLink(root, size, size), blocks, options, sha256)
    return pin, {"cid": str(root), "name": options.get("name", ""), **entry, "pinned": True}
