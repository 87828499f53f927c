"""Creates and runs the ingest of a write, and makes its receipt fields and its pin."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, TypeVar

from p2pfs import errors
from p2pfs.core.ipld.balanced import DagLink
from p2pfs.core.ipld.import_profile import profile
from p2pfs.core.meta.pins import Pin
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.survival import Survival, weakest
from p2pfs.net.server import Session
from p2pfs.node.content.redundancy_policy import requested_policy, require_capacity
from p2pfs.node.services import Services
from p2pfs.node.stripes.batch_ingest import BatchIngest
from p2pfs.node.stripes.coded_ingest import CodedIngest
from p2pfs.node.transfer.block_leases import interval_s
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.node.transfer.intake import Intake
from p2pfs.node.transfer.progress import report_progress

Coded = TypeVar("Coded", bound=CodedIngest)
MAX_CLOCK_SKEW_S = 60


def ingest_arguments(services: Services, options: dict[str, Any], policy: Redundancy) -> dict[str, Any]:
    """Return the arguments of `Ingest`. Raises UsageError."""
    config, cluster = services.config, services.cluster

    def quorum() -> int:
        return min(policy.replicas, cluster.quorum(services.config.cluster.write_quorum))

    return {
        "local": services.local, "replicator": services.replicator, "buffers": services.own_buffers,
        "profile": profile(options.get("chunker", config.storage.chunker), options.get("hash", config.storage.hash)),
        "replicas": cluster.cap_replicas(policy.replicas), "quorum": quorum, "dry_run": options.get("dry_run", False),
        "renew_s": lambda: interval_s(services.config.storage.gc_grace),
        "predictor": None if options.get("pinned", True) else services.replicator.bucket_predictor,
    }


def new_ingest(services: Services, options: dict[str, Any], policy: Redundancy | None = None) -> Ingest:
    """Create an ingest with this policy, or else the one that the options ask for. Raises UsageError, Refused."""
    policy = policy or requested_policy(services, options)
    arguments = ingest_arguments(services, options, policy)
    if policy.is_coded and "parity" in options and options.get("pinned", True):
        require_capacity(services, policy)
    if not policy.is_coded:
        return Ingest(**arguments)
    if arguments["dry_run"]:
        dry = Ingest(**arguments)
        dry.has_stripe = lambda cid: bool(services.stripes.reader.rebuildable([cid.multihash]))
        return dry
    return _coded(CodedIngest, services, policy, arguments)


def new_batch_ingest(services: Services, policy: Redundancy) -> BatchIngest:
    """Create an ingest for objects of one leaf each, with an erasure code."""
    return _coded(BatchIngest, services, policy, ingest_arguments(services, {"pinned": False}, policy))


def _coded(kind: type[Coded], services: Services, policy: Redundancy, arguments: dict[str, Any]) -> Coded:
    may_code = not services.cluster.is_undiscovered
    services.stripes.here.record_parity()
    return kind(services.stripes, policy, services.config.cluster.write_quorum, may_code, **arguments)


def new_intake(services: Services, session: Session) -> Intake:
    """Create the reading side of a client's upload. Raises Busy if the node is overloaded."""
    services.paced_buffers.refuse_overload()
    intake = Intake(services.paced_buffers.share_for(session.quota_key), services.spool)
    session.is_paused = lambda: intake.is_waiting
    return intake


@contextlib.contextmanager
def open_ingest(ingest: Ingest) -> Iterator[None]:
    """Close the ingest after the `with` block. NoSpace rolls back its writes.

    The block should include the commit. If that came late, the copies are checked again: see `Ingest.recheck`.
    """
    try:
        ingest.local.await_recount()  # wait before taking buffers, which readers also need
        yield
        ingest.recheck()
    except errors.NoSpace:
        ingest.roll_back()
        raise
    finally:
        ingest.close()


def ingest_progress(session: Session, ingest: Ingest) -> contextlib.AbstractContextManager[None]:
    """Report progress during a `with` block, and abort the ingest if the client disconnects."""
    return report_progress(session, lambda: {"bytes": ingest.bytes, "new_bytes": ingest.new_bytes}, ingest.fail)


@contextlib.contextmanager
def run_ingest(session: Session, ingest: Ingest) -> Iterator[None]:
    """Like `open_ingest`, for a client: report progress, abort if it disconnects, and wait for all writes."""
    with ingest_progress(session, ingest), open_ingest(ingest):
        yield
        ingest.join()


def written_replicas(services: Services, ingest: Ingest) -> int:
    """Return on how many disks the store's replicas are at least, or 0 if only the members count."""
    wanted = services.config.cluster.replicas
    if ingest.coding is not None:
        wanted = min(wanted, ingest.coding.policy.replicas)
    possible = services.disk_reports.replicas(wanted=wanted)
    # The store itself may have filled a disk.
    return 0 if possible is None else max(possible, min(wanted, services.disk_reports.quorum()))


def coding_fields(services: Services, ingest: Ingest) -> dict[str, Any]:
    """Return the fields of a receipt that describe the erasure coding, if there is any."""
    if ingest.coding is None:
        return {}
    # The branches and the map may have fewer copies than the stripes survive: while a member is down, or in a small
    # cluster, where they get more than [cluster] replicas only from the audit.
    nodes = max(1, ingest.min_replicas) - 1
    disks = max(written_replicas(services, ingest) - 1, nodes)
    survival = ingest.survival and weakest([ingest.survival, Survival(disks, nodes, nodes)])
    return {"coding": str(ingest.coding), "survives": survival and survival._asdict()}


def new_pin(services: Services, link: DagLink, blocks: int, options: dict[str, Any], sha256: str | None) -> Pin:
    """Return the pin record for a root. `publish_pins` sets its timestamp."""
    return Pin(
        cid=link.cid,
        name=options.get("name", ""),
        size=link.size,
        sha256=sha256,
        replicas=options.get("replicas", services.config.cluster.replicas),
        blocks=blocks,
        created=creation_time(services, options.get("name", "")),
        stamp=0,
        origin=services.cluster.id,
        removed=False,
        expires=services.replicated_catalog.time_ms() + int(1000 * options["expires_s"])
        if "expires_s" in options
        else None,
    )


def creation_time(services: Services, name: str) -> int:
    """Return the current time, but later than the previous version (of the same second, or a slightly fast clock)."""
    now = services.clock.stamp_ms() // 1000
    last = services.replicated_catalog.run(services.replicated_catalog.catalog.find_name, name)
    return now if last is None or last.created >= now + MAX_CLOCK_SKEW_S else max(now, last.created + 1)
