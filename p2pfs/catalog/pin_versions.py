"""Lists, removes and restores the versions of a pin name. Each store under a name creates a version."""

from collections.abc import Iterable, Iterator, Sequence

from p2pfs import errors
from p2pfs.catalog.pins import MAX_NAME_BYTES, Key, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog

PAGE = 1000


def live(replicated_catalog: ReplicatedCatalog, name: str) -> Iterator[Pin]:
    """Yield the live versions of a name, newest first."""
    after = None
    while page := replicated_catalog.run(replicated_catalog.catalog.named, name, after, PAGE):
        yield from page
        after = page[-1]


def in_folder(replicated_catalog: ReplicatedCatalog, folder: str) -> Iterator[list[Pin]]:
    """Yield the live versions of the names that begin so, by name and then newest first. A name is on one page."""
    run, catalog, start = replicated_catalog.run, replicated_catalog.catalog, folder
    while names := [it for it in run(catalog.names_from, start, PAGE) if it.startswith(folder)]:
        yield run(catalog.named_between, names[0], names[-1])
        start = names[-1] + "\0"


def check_pattern(pattern: str) -> str:
    """Return the pattern, or raise UsageError if it is longer than a name can be. This bounds the cost of matching."""
    if len(pattern) > MAX_NAME_BYTES:
        raise errors.UsageError(f"a pattern can have at most {MAX_NAME_BYTES} characters")
    return pattern


def matching_names(replicated_catalog: ReplicatedCatalog, pattern: str) -> Iterator[str]:
    """Yield the names that match a shell pattern, in which a slash is an ordinary character. Raises UsageError."""
    check_pattern(pattern)
    page, after = replicated_catalog.run(replicated_catalog.catalog.list_names, None, PAGE, pattern)
    while True:
        yield from (pin.name for pin, _ in page if pin.name)
        if after is None:
            return
        page, after = replicated_catalog.run(replicated_catalog.catalog.list_names, after, PAGE, pattern)


def newest_restorable(removed: Iterable[Pin], since_s: float) -> Pin | None:
    """Among the tombstones written at or after `since_s`, return the one for the most recently stored version."""
    return max((pin for pin in removed if pin.removed_ms >= since_s * 1000), key=_creation_order, default=None)


def remove_versions(replicated_catalog: ReplicatedCatalog, pins: Sequence[Pin], origin: str) -> None:
    """Publish tombstones for `pins`, which are given newest first. `origin` is this node's id.

    The oldest is removed first, so that the name resolves to its newest version until the end, and `restore` brings
    that version back first.
    """
    for end in range(len(pins), 0, -PAGE):
        replicated_catalog.publish(replicated_catalog.superseding(
            pin._replace(removed=True, stamp=replicated_catalog.stamp(), origin=origin, expires=None)
            for pin in reversed(pins[max(0, end - PAGE) : end])
        ))


def amend(replicated_catalog: ReplicatedCatalog, pins: Iterable[Pin], origin: str, is_requested: bool = False) -> None:
    """Publish changed live pins, which still have the stamps of the records that they replace.

    A stamp advances by only one, so that a removal or store that this node has not seen yet still wins. If a user has
    requested the change, it advances by two, and so wins over background work on the same record. Later versions of the
    same name advance too where they would be overtaken.
    """
    step = 2 if is_requested else 1
    records = {pin.key: pin._replace(stamp=pin.stamp + step, origin=origin) for pin in pins}
    for pin in sorted(records.values(), key=lambda it: it.stamp):
        stamp, reached = pin.stamp - step, pin.stamp
        while pin.name and (stamp := stamp + 1) <= reached:
            for later in replicated_catalog.run(replicated_catalog.catalog.stamped, pin.name, stamp):
                reached = stamp + step
                records.setdefault(later.key, later._replace(stamp=reached, origin=origin))
    if records:
        # Newest first, so that the name resolves to the same version throughout.
        replicated_catalog.publish(sorted(records.values(), key=lambda it: -it.stamp), retries=False)


def in_original_order(replicated_catalog: ReplicatedCatalog, restored: Iterable[Pin]) -> list[Pin]:
    """Return the versions to restore, plus the later live versions of the same names, oldest first.

    If they are stamped in this order, each name still resolves to the version that was stored last.
    """
    versions: dict[Key, Pin] = {pin.key: pin for pin in restored}
    for pin in list(versions.values()):
        if pin.name:
            versions |= {
                later.key: later
                for later in live(replicated_catalog, pin.name)
                if _creation_order(later) > _creation_order(pin)
            }
    return sorted(versions.values(), key=_creation_order)


def _creation_order(pin: Pin) -> tuple[int, int, bool, int]:
    """Sort by creation. Without notes, live versions come last in a second: a tombstone's stamp is its removal's."""
    return *pin.birth, not pin.removed, pin.stamp
