"""Implements what STORE does for a version: its expiry and notes, and the pruning of older ones."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, beyond_newest
from p2pfs.cluster.features import Feature, lacking
from p2pfs.node.services import Services
from p2pfs.protocol.rights import Right, denial_reason

OPTIONS: dict[str, type] = {"keep": int, "expires_s": float, "notes": bool}
"""`keep`: the number of versions of the name to keep, including the new one.
`expires_s`: the number of seconds after which the pin is removed automatically.
`notes`: a NOTES record follows the root.
"""
MAX_EXPIRES_S = 100 * 366 * 24 * 3600


def check(rights: Right, options: dict[str, Any]) -> None:
    """Validate the retention options before any content is sent.

    Raises UsageError; Forbidden if `keep` is given by a caller who may not remove.
    """
    count, expires_s = options.get("keep"), options.get("expires_s")
    if count is None and expires_s is None:
        return
    if not options.get("pinned", True):
        raise errors.UsageError("keep and expiry apply only to pins; for objects, set lifecycle rules")
    if count is not None:
        if count < 1 or not options.get("name"):
            raise errors.UsageError(f"keep = {count}: keep must be at least 1, and requires a name")
        if denial := denial_reason(Right.ADMINISTER, rights):
            raise errors.Forbidden(f"STORE with keep removes older versions and {denial}")
    if expires_s is not None and not 0 < expires_s <= MAX_EXPIRES_S:
        raise errors.UsageError(f"expires_s = {expires_s}: must be a number of seconds, at most 100 years")


def with_notes(services: Services, pin: Pin, notes: PinNotes | None) -> Pin:
    """Add the notes, unless a member is too old: it would drop them, and its catalog would never equal the others."""
    return pin._replace(notes=None if lacking(Feature.NOTES, services.cluster.members()) else notes)


def prune_versions(services: Services, pin: Pin, count: int, is_complete: bool) -> None:
    """Remove the versions of a new pin's name that `count` newer ones replace."""
    if is_complete or pin.is_partial:  # otherwise it would count as complete
        older = beyond_newest(pin_versions.live(services.replicated_catalog, pin.name), count)
        # A version without notes may be partial too, and only a complete store can make up for what it pushes out.
        removed = [it for it in older if is_complete or it.is_partial]
        pin_versions.remove_versions(services.replicated_catalog, removed, services.cluster.id)
