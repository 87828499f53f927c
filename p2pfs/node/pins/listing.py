"""Describes a pin for a listing, from what this node has."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld import unixfs, varint
from p2pfs.formats.ipld.cid import DAG_PB
from p2pfs.node.services import Services
from p2pfs.repair import trash

MAX_PINS = 1000
_DATA = 0x0A
_KINDS = {
    unixfs.TYPE_RAW: "file", unixfs.TYPE_FILE: "file", unixfs.TYPE_DIRECTORY: "directory",
    unixfs.TYPE_SHARD: "directory", unixfs.TYPE_SYMLINK: "symlink",
}


def grace_start_ms(services: Services) -> int:
    """Return the start of the grace period. Pins removed before it may have been garbage-collected."""
    return trash.start_ms(services.replicated_catalog, services.config.storage.gc_grace)


def restorable_until(services: Services, pin: Pin) -> dict[str, Any]:
    """Return the `until` field of a tombstone's row: the time until which it can be restored."""
    return {"until": pin.removed_ms / 1000 + services.config.storage.gc_grace} if pin.removed else {}


def local_type(services: Services, pin: Pin) -> str | None:
    """Return the pin's type if this node's disk can determine it. A listing never waits for another node."""
    if pin.sha256 is not None or pin.cid.is_leaf:
        return "file"
    if pin.cid.codec != DAG_PB or not services.local.have([pin.cid.multihash])[0]:
        return None
    try:
        return kind_of(services.fetcher.branch(pin.cid))
    except errors.P2pfsError:
        return None


def pin_row(pin: Pin) -> dict[str, Any]:
    """Return the user-facing JSON form of a pin."""
    return {
        "cid": str(pin.cid), "name": pin.name, "size": pin.size, "sha256": pin.sha256, "replicas": pin.replicas,
        "blocks": pin.blocks, "created": pin.created,
        **({} if pin.expires is None else {"expires": pin.expires / 1000}),
        **({} if pin.coding is None else {"coding": str(pin.coding)}),
    }


def kind_of(block: bytes) -> str | None:
    """Return `file`, `directory` or `symlink` for a dag-pb block, or None for anything else."""
    pos = 0
    try:
        while pos < len(block):
            length, start = varint.decode_protobuf(block, pos + 1)
            if block[pos] == _DATA:
                return _KINDS.get(unixfs.decode(block[start : start + length]).type)
            pos = start + length
    except errors.Malformed:
        pass
    return None
