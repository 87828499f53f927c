"""The versions of a name: one for each time that something was stored under it, removed ones among them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from p2pfs import errors
from p2pfs.core.meta.pins import MAX_NAME_BYTES, Key, Pin
from p2pfs.node.meta.catalog import ReplicatedCatalog

PAGE = 1000


def live(pinning: ReplicatedCatalog, name: str) -> Iterator[Pin]:
    """The versions of a name, newest first."""
    after = None
    while page := pinning.run(pinning.catalog.named, name, after, PAGE):
        yield from page
        after = page[-1]


def check_pattern(pattern: str) -> str:
    """A pattern that is no longer than names are: each has to be compared with it. Raises UsageError."""
    if len(pattern) > MAX_NAME_BYTES:
        raise errors.UsageError(f"a pattern has at most {MAX_NAME_BYTES} characters, as a name has")
    return pattern


def names_like(pinning: ReplicatedCatalog, pattern: str) -> Iterator[str]:
    """The names that a shell's pattern fits; a slash is a character as any other. Raises UsageError."""
    check_pattern(pattern)
    found, after = pinning.run(pinning.catalog.look, None, PAGE, pattern)
    while True:
        yield from (pin.name for pin, _ in found if pin.name)
        if after is None:
            return
        found, after = pinning.run(pinning.catalog.look, after, PAGE, pattern)


def newest_kept(removed: Iterable[Pin], since_s: float) -> Pin | None:
    """Of tombstones, that of the version which was stored last, but of none from before `since_s`."""
    return max((pin for pin in removed if pin.removed_ms >= since_s * 1000), key=_age, default=None)


def restorable_until(pinning: ReplicatedCatalog, name: str, grace_s: float) -> float | None:
    """Until when `restore` can bring back a version of the name, wall clock in seconds; None: it cannot."""
    last = pinning.run(pinning.catalog.removed_since, pinning.now_ms() - int(grace_s * 1000), None, 1, name)
    return last[0].removed_ms / 1000 + grace_s if name and last else None


def bury(pinning: ReplicatedCatalog, pins: Sequence[Pin], origin: str) -> None:
    """Tombstones for pins that are given newest first; `origin` is this node's id.

    The oldest is the first: a name means its newest version to the end, and `restore` brings that back first.
    """
    for end in range(len(pins), 0, -PAGE):
        pinning.publish(pinning.over(
            pin._replace(removed=True, stamp=pinning.stamp(), origin=origin, expires=None)
            for pin in reversed(pins[max(0, end - PAGE) : end])
        ))


def in_old_order(pinning: ReplicatedCatalog, restored: Iterable[Pin]) -> list[Pin]:
    """Versions that are to come back, and those that were stored later under the same names; the oldest first.

    Stamped in this order, a name goes on to mean what was stored last.
    """
    wanted: dict[Key, Pin] = {pin.key: pin for pin in restored}
    for pin in list(wanted.values()):
        if pin.name:
            wanted |= {later.key: later for later in live(pinning, pin.name) if _age(later) > _age(pin)}
    return sorted(wanted.values(), key=_age)


def _age(pin: Pin) -> tuple[int, int]:
    """What was stored in the same second was restored later, if its stamp is."""
    return pin.created, pin.stamp
