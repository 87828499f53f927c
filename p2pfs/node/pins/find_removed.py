"""Finds the removed pins that a REF would restore."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.pins import Pin
from p2pfs.node.meta import pin_versions
from p2pfs.node.pins.find_version import find_version
from p2pfs.node.pins.listing import grace_start_ms
from p2pfs.node.services import Services


def find_to_restore(services: Services, ref: str) -> list[Pin]:
    """Like `to_restore`, but catches up with the other members before it tries a short CID or a date."""
    try:
        return to_restore(services, ref)
    except errors.NotFound:
        services.anti_entropy.catch_up()  # it may have just been removed on another node
    try:
        return to_restore(services, ref)
    except errors.NotFound:
        found = find_version(services.replicated_catalog, ref, is_exact=True, removed=True)
        if found is None:
            services.anti_entropy.require_witnesses(services.config.cluster.write_quorum)
            raise
    if found.path.strip("/"):
        raise errors.UsageError(f"{ref!r} is inside a root; only a root can be restored")
    return [found.pin] if found.pin else to_restore(services, str(found.cid))


def to_restore(services: Services, ref: str) -> list[Pin]:
    """Return the tombstones that a REF refers to, or its live pins if there are none. Raises NotFound."""
    replicated_catalog, catalog = services.replicated_catalog, services.replicated_catalog.catalog
    try:
        cid = CID.parse(ref.removeprefix("ipfs://").removeprefix("/ipfs/"))
    except errors.BadCid:
        return [_pin_to_restore(services, ref)]
    records = replicated_catalog.run(catalog.find_removed, cid=cid) or replicated_catalog.run(catalog.find_cid, cid)
    if not records:
        raise errors.NotFound(f"{cid} was not pinned, or the record of its removal has expired")
    return records


def _pin_to_restore(services: Services, ref: str) -> Pin:
    replicated_catalog, catalog = services.replicated_catalog, services.replicated_catalog.catalog
    if ref.startswith("sha256:"):
        digest = ref.removeprefix("sha256:").lower()
        live, removed = (
            replicated_catalog.run(catalog.find_sha256, digest),
            replicated_catalog.run(catalog.find_removed, sha256=digest),
        )
    else:
        removed = replicated_catalog.run(catalog.find_removed, name=ref)
        if restorable := pin_versions.newest_restorable(removed, grace_start_ms(services) / 1000):
            return restorable
        live = replicated_catalog.run(catalog.find_name, ref)
    last = max([*removed[:1], *([live] if live else [])], key=lambda pin: pin.stamp, default=None)
    if last is None:
        raise errors.NotFound(f"{ref!r}: no such removed pin; give its name, CID or sha256:HEX")
    return last
