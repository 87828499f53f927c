"""Handles STORE, which reads streamed content, reports progress, and responds with a receipt."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any

from p2pfs import errors
from p2pfs.core.auth.rights import ROLES, Right
from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.core.ipld.balanced import DagLink
from p2pfs.core.ipld.import_profile import profile
from p2pfs.core.meta.pins import Pin, check_name
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.survival import Survival, weakest
from p2pfs.net.server import Session
from p2pfs.node.handlers import store_retention
from p2pfs.node.handlers.bucket_parity import bucket_policy
from p2pfs.node.handlers.disk_status import disk_quorum, disk_replicas
from p2pfs.node.handlers.redundancy_policy import may_code_now, requested_policy, require_capacity
from p2pfs.node.handlers.replicate_and_pin import publish_pins, renew_leases
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.store_records import RecordParser
from p2pfs.node.handlers.write_encrypted import check_pin_name
from p2pfs.node.stripes.coded_ingest import CodedIngest
from p2pfs.node.transfer.block_leases import interval_s
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.node.transfer.progress import report_progress

MAX_REPLICAS = 64
MAX_CLOCK_SKEW_S = 60
OPTIONS: dict[str, type] = {
    "name": str, "replicas": int, "chunker": str, "hash": str, "dry_run": bool, "role": str,
    "pinned": bool, "sha256": bool, "parity": str,
}
"""`role`: the end user's role, when a gateway acts for a user with fewer rights than its own.
`pinned`: false for content that a bucket will reference. `sha256`: false if the whole file's digest is not needed.
"""


def read_options(body: bytes, extra: Mapping[str, type] = MappingProxyType({})) -> dict[str, Any]:
    """Parse the JSON options of IMPORT, or with `extra` those of STORE. Raises UsageError, ProtocolError.

    A null value counts as absent.
    """
    known = {**OPTIONS, **extra}
    options = {key: value for key, value in wire.parse_json(body, dict).items() if value is not None}
    for key, value in options.items():
        if known.get(key) is float and type(value) is int:
            continue
        if key not in known or type(value) is not known[key]:
            raise errors.UsageError(f"invalid option {key!r} = {value!r}: the options are {', '.join(known)}")
    try:
        check_name(options.get("name", ""))
    except errors.ProtocolError as error:
        raise errors.UsageError(str(error)) from None
    if not 1 <= options.get("replicas", 1) <= MAX_REPLICAS:
        raise errors.UsageError(f"replicas = {options['replicas']}: give a number from 1 to {MAX_REPLICAS}")
    if options.get("role", "admin") not in ROLES:
        raise errors.UsageError(f"{options['role'][:40]!r} is not a role; choose from: {', '.join(ROLES)}")
    return options


def effective_rights(session: Session, options: dict[str, Any]) -> Right:
    """Return the caller's rights, limited to the role that it acts for."""
    return session.peer.rights & ROLES[options.get("role", "admin")]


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
    if not policy.is_coded or arguments["dry_run"]:
        return Ingest(**arguments)
    may_code = may_code_now(services)
    services.stripes.here.record_parity()
    return CodedIngest(services.stripes, policy, services.config.cluster.write_quorum, may_code, **arguments)


@contextlib.contextmanager
def run_ingest(session: Session, ingest: Ingest) -> Iterator[None]:
    """Report progress while the `with` block runs. A client disconnect aborts it, and NoSpace rolls back its writes."""
    with report_progress(session, lambda: {"bytes": ingest.bytes, "new_bytes": ingest.new_bytes}, ingest.fail):
        try:
            ingest.local.await_recount()  # wait before taking buffers, which readers also need
            yield
            ingest.join()
        except errors.NoSpace:
            ingest.roll_back()
            raise
        finally:
            ingest.close()


def store(services: Services, session: Session, line: Line) -> None:
    """STORE: build and replicate the DAG, then pin its root."""
    options = read_options(session.body(), {**store_retention.OPTIONS, "bucket": str})
    store_retention.check(services, effective_rights(session, options), options)
    session.title = options.get("name", "")
    check_pin_name(services, session.title)
    services.replicated_catalog.check_space()
    ingest = new_ingest(services, options, _policy_of_bucket(services, options))
    with run_ingest(session, ingest):
        _preload_previous_version(services, options.get("name", ""))
        paced = services.paced_buffers.share_for(session.quota_key)
        parser = RecordParser(session, ingest, paced, options.get("sha256", True))
        link, sha256 = parser.read()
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
        elif not options.get("dry_run"):
            pin = new_pin(services, link, ingest.blocks, options, sha256)
            publish_pins(services, ingest, [pin], effective_rights(session, options))
            if "keep" in options:
                store_retention.prune_versions(services, pin.name, options["keep"])
            receipt["nodes"] = sorted(services.cluster.name_of(id) for id in ingest.nodes)
            if replicas := _written_replicas(services, ingest):
                receipt["disk_replicas"] = replicas
    session.reply(wire.dump_json(receipt))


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


def _written_replicas(services: Services, ingest: Ingest) -> int:
    """Return on how many disks the store's replicas are at least, or 0 if only the members count."""
    wanted = services.config.cluster.replicas
    if ingest.coding is not None:
        wanted = min(wanted, ingest.coding.policy.replicas)
    possible = disk_replicas(services, wanted=wanted)
    # The store itself may have filled a disk.
    return 0 if possible is None else max(possible, min(wanted, disk_quorum(services)))


def coding_fields(services: Services, ingest: Ingest) -> dict[str, Any]:
    """Return the fields of a receipt that describe the erasure coding, if there is any."""
    if ingest.coding is None:
        return {}
    # The branches and the map may have fewer copies than the stripes survive: while a member is down, or in a small
    # cluster, where they get more than [cluster] replicas only from the audit.
    nodes = max(1, ingest.min_replicas) - 1
    disks = max(_written_replicas(services, ingest) - 1, nodes)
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
    now, last = (
        services.clock.stamp_ms() // 1000,
        services.replicated_catalog.run(services.replicated_catalog.catalog.find_name, name),
    )
    return now if last is None or last.created >= now + MAX_CLOCK_SKEW_S else max(now, last.created + 1)
