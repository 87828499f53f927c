"""Finds the version that `NAME@TAG` or `NAME@ID` means."""

import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import is_utf8
from p2pfs.catalog.history import is_tag, position_of
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog

_LABEL = re.compile(r"(?<=.)@([A-Za-z0-9._-]{1,64})(?=/|\Z)", re.DOTALL)


class Labelled(NamedTuple):
    """A version, and what followed its label in the REF."""

    pin: Pin
    path: str


def version_by_label(catalog: ReplicatedCatalog, ref: str, is_exact: bool, removed: bool) -> Labelled | None:
    """Return None if the REF has no such form, or is a name. The other arguments are those of `find_version`."""
    run, reader = catalog.run, catalog.catalog
    for match in reversed(list(_LABEL.finditer(ref, 0, MAX_NAME_BYTES + 80))):
        name, label, head = ref[: match.start()], match[1], ref[: match.end()]
        position = position_of(label)
        if (position is None and not is_tag(label)) or not is_utf8(name):
            continue
        if run(reader.is_known_name, head) or not run(reader.is_known_name, name):
            continue
        if position is not None:
            pins = list(filter(None, [run(reader.at_position, name, position, removed)]))
        else:
            pins = run(reader.find_tag, name, label, removed, 2)
        if not pins:
            which = "removed version" if removed else "version"
            raise errors.NotFound(f"{head!r}: no {which} has that tag or ID; p2pfs-cli ls --versions NAME lists them")
        if is_exact and not removed and len(pins) > 1:
            raise not_repeatable(head, pins[0])
        return Labelled(pins[0], ref[match.end() :])
    return None


def not_repeatable(ref: str, pin: Pin) -> errors.UsageError:
    """Return the refusal of a removal or restore by a REF that means this version only for now."""
    exact = f"{pin.name}@{pin.version_id}"
    return errors.UsageError(
        f"{ref!r} would mean another version if this were repeated; it is now {exact!r}, so give that"
    )
