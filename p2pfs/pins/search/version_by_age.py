"""Decides whether `NAME@3w` means a version, and turns it into the date that it stands for now."""

from p2pfs.buckets.names import is_utf8
from p2pfs.catalog.pins import MAX_NAME_BYTES
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.search import PinSearch
from p2pfs.formats.version_refs import AgedRef, DatedRef

PAGE = 1000


def date_of_age(catalog: ReplicatedCatalog, ref: str) -> DatedRef | None:
    """Return the REF with its age as a date, or None if it has no age or is a name. Raises UsageError.

    The node's time counts, and not the client's, since the nodes have dated the versions.
    """
    for aged in AgedRef.all_in(ref, MAX_NAME_BYTES):
        if not is_utf8(aged.name) or not catalog.run(catalog.catalog.has_versions, aged.name):
            continue
        if _has_aged_names(catalog, aged.name):
            continue  # beside `metrics@5m` and `metrics@1h`, a missing `metrics@1d` is no version of `metrics`
        return aged.at(catalog.now_ms() / 1000)
    return None


def _has_aged_names(catalog: ReplicatedCatalog, name: str) -> bool:
    """Return whether any name, even a removed one, is `NAME@AGE` or lies in such a folder."""
    reader: PinSearch = catalog.catalog
    end = f"{name}@:"  # the colon follows the digits
    for is_removed in (False, True):
        start = f"{name}@0"
        while start < end and (page := catalog.run(reader.names_from, start, PAGE, is_removed)):
            if any(aged.name == name for other in page for aged in AgedRef.all_in(other, len(name))):
                return True
            start = page[-1] + "\0"
    return False
