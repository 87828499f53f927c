"""The trash: removed content that `restore` can still bring back.

It reaches back for `gc_grace`, but not beyond what this node has collected. So a grace period that was shortened and
set back does not make the node look for blocks that it has deleted itself.
"""

import logging

from p2pfs import errors
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog

log = logging.getLogger(__name__)

COLLECTED_KEY = "collected_ms"


def start_ms(catalog: ReplicatedCatalog, grace_s: float) -> int:
    """Return the time since which removed content is in the trash."""
    return max(catalog.now_ms() - int(grace_s * 1000), collected_ms(catalog))


def restorable_until(catalog: ReplicatedCatalog, name: str, grace_s: float) -> float | None:
    """Return the Unix time until which `restore` can bring back the last version of a name, or None if it cannot."""
    last = catalog.run(catalog.catalog.named_in_trash, name, start_ms(catalog, grace_s), None, 1)
    return last[0].removed_ms / 1000 + grace_s if name and last else None


def collected_ms(catalog: ReplicatedCatalog) -> int:
    """Return the time before which this node has given up all removed content."""
    at_ms = int(catalog.run(catalog.catalog.get_meta, COLLECTED_KEY) or 0)
    if at_ms <= catalog.now_ms() + 1:
        return at_ms
    _save(catalog, 0)  # the clock was ahead, and later removals must get their grace period
    return 0


def note_collected(catalog: ReplicatedCatalog, at_ms: int) -> None:
    """Record that the content removed before this time is given up."""
    if at_ms > collected_ms(catalog):
        _save(catalog, at_ms)


def _save(catalog: ReplicatedCatalog, at_ms: int) -> None:
    try:
        catalog.run(catalog.catalog.set_meta, COLLECTED_KEY, str(at_ms))
    except errors.NoSpace as error:  # walks then search for that content in vain, which blocks nothing
        log.warning("cannot record what was collected: %s", error)
