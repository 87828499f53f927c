"""Handles SNAPSHOT, which pins a bucket without copying content."""

from __future__ import annotations

import time

from p2pfs import errors
from p2pfs.core.buckets.names import SCHEME
from p2pfs.core.meta.pin_notes import PinNotes
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.content.bucket_parity import bucket_policy
from p2pfs.node.content.ingest_setup import new_ingest, new_pin, run_ingest
from p2pfs.node.content.replicate_and_pin import publish_pins, renew_leases
from p2pfs.node.content.snapshot_builder import SnapshotBuilder
from p2pfs.node.meta.ledger_bulk import frozen_ledger
from p2pfs.node.pins.retention import with_notes
from p2pfs.node.services import Services
from p2pfs.node.stripes.joined_map import JoinedMap

DATE_FORMAT = "%Y-%m-%dT%H%M%SZ"
"""Has no colons, which scp and tar would take for a host separator."""


def snapshot(services: Services, session: Session, line: Line) -> None:
    """SNAPSHOT: pin a point-in-time view of a bucket as a directory named `BUCKET@DATE`.

    The pin has the bucket's policy, and shares the stripes of its objects.
    """
    with services.replicator.uncommitted.borrowing():
        _snapshot(services, session, line.args[0].removeprefix(SCHEME).rstrip("/"))


def _snapshot(services: Services, session: Session, bucket: str) -> None:
    services.objects.bucket(bucket)
    name = f"{bucket}@{time.strftime(DATE_FORMAT, time.gmtime())}"
    session.title = name
    services.replicated_catalog.check_space()
    policy = bucket_policy(services, bucket)
    ingest = new_ingest(services, {"replicas": policy.replicas})
    joined = JoinedMap(ingest, policy)
    with run_ingest(session, ingest), frozen_ledger(services.raft_node, services.local) as reader:
        builder = SnapshotBuilder(services, ingest, reader, bucket, joined)
        for row in builder.rows():
            ingest.check()
            builder.add(row)
        root = builder.finish()
        ingest.coding = joined.finish()
        if ingest.coding is not None:
            services.stripes.here.record_parity()
        renew_leases(services, ingest)
        pin = new_pin(services, root._replace(size=builder.size), builder.blocks + ingest.blocks, {"name": name}, None)
        pin = with_notes(services, pin, PinNotes.unscanned(builder.private.paths))
        publish_pins(services, ingest, [pin], session.peer.rights)
        try:
            builder.confirm_replaced(policy.replicas)
        except (errors.TooFewNodes, errors.Unready) as error:  # the pin stays: it may be all that keeps other objects
            raise type(error)(
                f"the snapshot {name} may lack objects that were changed while it was taken; take another, and remove "
                f"this one with `p2pfs-cli rm {name}`"
            ) from error
    counts = {"size": builder.size, "objects": builder.objects, "encrypted": builder.encrypted}
    session.reply(wire.dump_json({"cid": str(root.cid), "name": name, **counts}))
