"""Commits an upload as pins, and describes it in the receipt."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.content.ingest import Ingest
from p2pfs.content.stripes.rules.survival import Survival, weakest
from p2pfs.content.upload import Upload
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.node.services import Services
from p2pfs.protocol.rights import Right

MAX_CLOCK_SKEW_S = 60


def commit_pins(services: Services, upload: Upload, pins: list[Pin], rights: Right) -> None:
    """Publish the catalog records that make the content visible.

    `rights` holds the caller's rights. A caller who may not remove content may not lower its redundancy either, so
    existing pins then keep theirs.

    Raises TooFewNodes if too few nodes stored the records durably. Nothing is rolled back in that case: a tombstone
    would also remove what others stored earlier under the same key, which this node may never have seen.
    """
    catalog = services.replicated_catalog
    with upload.committing():
        if coding := upload.coding:
            pins = [pin._replace(coding=coding, replicas=coding.policy.replicas) for pin in pins]
        # Take the timestamp now, however long replication took: peers that synchronized with this node in the meantime
        # have not seen these pins (docs/internals/CATALOG.md).
        pins = catalog.superseding([pin._replace(stamp=catalog.stamp()) for pin in pins], Right.ADMINISTER in rights)
        holders = catalog.publish(pins, quorum := upload.ingest.quorum)
        if len(holders) < quorum:
            roots = ", ".join(sorted({str(pin.cid) for pin in pins}))
            others = quorum - (not services.cluster.is_draining)
            where = f" ({services.cluster.names(holders)}: it stays there)" if holders else ""
            raise errors.TooFewNodes(
                f"every block of {roots} is stored, but only {len(holders)} of the {others} other nodes needed took "
                f"its pin{where}; try again, nothing is sent twice"
            )


def new_pin(services: Services, link: DagLink, blocks: int, options: dict[str, Any], sha256: str | None) -> Pin:
    """Return the pin record for a root. `commit_pins` sets its timestamp."""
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
