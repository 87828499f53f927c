"""Handles STORE, which reads streamed content, reports progress, and responds with a receipt."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.core.meta.pin_notes import PinNotes
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.content.bucket_parity import bucket_policy
from p2pfs.node.content.commit_uploads import await_row
from p2pfs.node.content.ingest_setup import (
    coding_fields,
    new_ingest,
    new_intake,
    new_pin,
    run_ingest,
    written_replicas,
)
from p2pfs.node.content.redundancy_policy import requested_policy
from p2pfs.node.content.replicate_and_pin import publish_pins, renew_leases
from p2pfs.node.content.store_records import RecordParser
from p2pfs.node.handlers.requests import check_pin_name, effective_rights, read_options
from p2pfs.node.pins import retention
from p2pfs.node.services import Services


def store(services: Services, session: Session, line: Line) -> None:
    """STORE: build and replicate the DAG, then pin its root."""
    options = read_options(session.body(), {**retention.OPTIONS, "bucket": str, "md5": bool})
    retention.check(effective_rights(session, options), options)
    session.title = options.get("name", "")
    check_pin_name(services, session.title)
    services.replicated_catalog.check_space()
    intake = new_intake(services, session)
    policy = _policy_of_bucket(services, options) or requested_policy(services, options)
    ingest = intake.ingest = new_ingest(services, options, policy)
    with _reading_own_blocks(), run_ingest(session, ingest):
        _preload_previous_version(services, options.get("name", ""))
        parser = RecordParser(session, ingest, intake, options.get("sha256", True), options.get("md5", False))
        link, sha256 = parser.read()
        notes = parser.read_notes() if options.get("notes") else None
        ingest.join()
        renew_leases(services, ingest)
        # A directory's size is the total size of its files.
        link = link._replace(size=ingest.bytes)
        receipt = {
            "cid": str(link.cid), "name": options.get("name", ""), "size": link.size, "sha256": sha256,
            "blocks": ingest.blocks, "new_blocks": ingest.new_blocks, "new_bytes": ingest.new_bytes,
            "replicas": ingest.min_replicas, "nodes": [],
        } | ({"left_out": ingest.skipped} if ingest.skipped else {}) | coding_fields(services, ingest)
        if parser.checksums:
            receipt["checksums"] = parser.checksums
        if not options.get("pinned", True):
            ingest.commit()
            if not options.get("dry_run"):
                await_row(services, receipt, ingest.relied_since, policy.replicas)
        elif not options.get("dry_run"):
            if notes is None and "role" in options:  # from a gateway, so no local file's mode is lost
                notes = PinNotes.unscanned()
            pin = retention.with_notes(services, new_pin(services, link, ingest.blocks, options, sha256), notes)
            publish_pins(services, ingest, [pin], effective_rights(session, options))
            if "keep" in options:
                is_complete = notes.is_complete if notes else not ingest.skipped
                retention.prune_versions(services, pin, options["keep"], is_complete)
            receipt["nodes"] = sorted(services.cluster.name_of(id) for id in ingest.nodes)
            if replicas := written_replicas(services, ingest):
                receipt["disk_replicas"] = replicas
    session.reply(wire.dump_json(receipt))


@contextlib.contextmanager
def _reading_own_blocks() -> Iterator[None]:
    """A store reads back only what its client has sent, so another try can replace a block that is out of reach."""
    try:
        yield
    except (errors.NotFound, errors.Unavailable) as error:
        raise errors.TooFewNodes(f"{error}; store it again") from error


def _policy_of_bucket(services: Services, options: dict[str, Any]) -> Redundancy | None:
    """Return the policy of the bucket that will reference the content, if the option `bucket` names one."""
    if "bucket" not in options:
        return None
    if options.get("pinned", True) or options.keys() & {"parity", "replicas"} or not is_bucket_name(options["bucket"]):
        raise errors.UsageError("bucket must be a bucket's name, with pinned = false and without parity or replicas")
    return bucket_policy(services, options["bucket"])


def _preload_previous_version(services: Services, name: str) -> None:
    """Make its stripes available for reuse, even if the audit has not seen it yet."""
    catalog = services.replicated_catalog
    last = catalog.run(catalog.catalog.find_name, name) if name and services.stripes.here.has_parity else None
    if last is not None and last.coding is not None and last.coding.map is not None:
        services.stripes.preload(last.coding.map)
