"""Lists and removes the versions of a name, and changes how they are kept."""

import bisect
import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from p2pfs import errors
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.hlc import MAX_STAMP

PAGE = 1000


def live(replicated_catalog: ReplicatedCatalog, name: str) -> Iterator[Pin]:
    """Yield the live versions of a name, newest first."""
    return replicated_catalog.paged(functools.partial(replicated_catalog.catalog.named, name))


def in_trash(replicated_catalog: ReplicatedCatalog, name: str, since_ms: int) -> Iterator[Pin]:
    """Yield the versions of a name that were removed at `since_ms` or later, newest first."""
    return replicated_catalog.paged(functools.partial(replicated_catalog.catalog.named_in_trash, name, since_ms))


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


def remove_versions(replicated_catalog: ReplicatedCatalog, seen: Sequence[Pin], origin: str) -> None:
    """Remove versions as the caller has `seen` them, newest first. One that was confirmed since then stays.

    All tombstones get one stamp, by which `restore` finds them together. The oldest version goes first, so that the
    name means its newest until the end. `origin` is this node's id.
    """
    if not seen:
        return
    stamp = max(replicated_catalog.stamp(), *(pin.stamp + 1 for pin in seen))
    tombstones = [pin.tombstone(stamp, origin) for pin in reversed(seen)]
    for start in range(0, len(tombstones), PAGE):
        replicated_catalog.publish(replicated_catalog.superseding(tombstones[start : start + PAGE]))


def amend(replicated_catalog: ReplicatedCatalog, pins: Iterable[Pin], origin: str, is_requested: bool = False) -> None:
    """Publish live pins with another redundancy. They still have the stamps of the records that they replace.

    A stamp advances by only one, and the revision stays, so that a removal or store that this node has not seen yet
    still wins. If a user has requested the change, it advances by two, and so wins over background work.
    """
    step = 2 if is_requested else 1
    records = [pin.with_history()._replace(stamp=pin.stamp + step, origin=origin) for pin in pins]
    if records:
        replicated_catalog.publish(replicated_catalog.in_common_form(records), retries=False)


def placed_by_birth(returning: Iterable[Pin], live_versions: Iterable[Pin]) -> list[Pin]:
    """Give versions that come from the trash or from a backup their positions among the live ones, oldest first.

    Before 0.11, a record's stamp was its position, and each removal, restore and import replaced that. So where such a
    record is involved, only the dates tell the order. Among versions that were stored since, nothing moves.
    """
    ordered = sorted(returning, key=attrgetter("position"))
    others = list(live_versions)
    among_all, among_former = _Births(others), _Births(pin for pin in others if not pin.serial)
    gaps = [(among_former if pin.serial else among_all).gap_for(pin) for pin in ordered]
    positions: list[int] = []
    for pin, (after, _) in zip(ordered, gaps, strict=True):
        positions.append(max(pin.position, after + 1, positions[-1] + 1 if positions else 0))
    following = MAX_STAMP
    for index in reversed(range(len(ordered))):
        following = positions[index] = max(NO_VERSION + 1, min(positions[index], gaps[index][1] - 1, following - 1))
    return [pin.with_history(position=position) for pin, position in zip(ordered, positions, strict=True)]


class _Births:
    """The versions of a name in the order of their dates."""

    def __init__(self, versions: Iterable[Pin]) -> None:
        ordered = sorted(versions, key=attrgetter("birth"))
        positions = [pin.position for pin in ordered]
        self._births = [pin.birth for pin in ordered]
        self._largest_before = list(itertools.accumulate(positions, max, initial=NO_VERSION))
        self._smallest_from = list(itertools.accumulate(reversed(positions), min, initial=MAX_STAMP))[::-1]

    def gap_for(self, pin: Pin) -> tuple[int, int]:
        """Return the last position of those that were born earlier, and the first of those that were born later."""
        earlier, not_later = bisect.bisect_left(self._births, pin.birth), bisect.bisect_right(self._births, pin.birth)
        return self._largest_before[earlier], self._smallest_from[not_later]
