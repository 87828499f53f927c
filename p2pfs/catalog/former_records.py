"""Gives records the form that members and mirrors of 0.10.0 understand. This file goes with `Feature.HISTORY`.

To them, a name and a CID have one record, and the live version with the largest stamp is the newest.
"""

import itertools
from collections.abc import Callable, Iterable
from operator import attrgetter

from p2pfs.catalog.pins import MAX_DATE_SHIFT_S, Pin


def in_former_form(records: Iterable[Pin], live_versions: Callable[[str], Iterable[Pin]]) -> list[Pin]:
    """Return what to publish for these records, with the versions that need a new stamp to stay newer.

    `live_versions` yields those of a name, newest first.
    """
    former: list[Pin] = []
    by_name: dict[str, list[Pin]] = {}
    for pin in records:
        if pin.name and not pin.removed:
            by_name.setdefault(pin.name, []).append(pin)
        else:
            former.append(pin._replace(history=None))
    for name, changed in by_name.items():
        former += _stamped_in_order(changed, live_versions(name))
    return former


def _stamped_in_order(changed: list[Pin], live: Iterable[Pin]) -> list[Pin]:
    lowest, changed_cids = min(pin.position for pin in changed), {pin.cid for pin in changed}
    later: list[Pin] = []
    previous: Pin | None = None
    for pin in live:
        if pin.position <= lowest:
            previous = pin
            break
        if pin.cid not in changed_cids:
            later.append(pin)
    stamped: list[Pin] = []
    for pin in sorted([*changed, *later], key=attrgetter("position")):
        is_overtaken = previous is not None and pin.stamp <= previous.stamp
        former = _without_history(pin, previous)
        if previous is not None and is_overtaken:
            former = former._replace(stamp=previous.stamp + 1)
        if is_overtaken or pin.cid in changed_cids:
            stamped.append(former)
        previous = former
    return stamped[::-1]  # newest first, so that the name means the same version throughout


def _without_history(pin: Pin, previous: Pin | None) -> Pin:
    """A new version also gets the `Pin.birth` by which 0.10.0 would put it back after a removal."""
    if pin.serial:
        pin = pin._replace(notes=pin.notes and pin.notes._replace(sequence=pin.position))
        if previous is not None and pin.created < previous.created <= pin.created + MAX_DATE_SHIFT_S:
            pin = pin._replace(created=previous.created)
    return pin._replace(history=None)


def for_former_mirror(records: Iterable[Pin]) -> list[Pin]:
    """Return one record for each name and CID, whose stamp has the order of the versions."""
    def content(pin: Pin) -> tuple[bytes, str]:
        return pin.cid.encode(), pin.name

    former = []
    for _, same in itertools.groupby(sorted(records, key=content), content):
        newest = max(same, key=lambda pin: (not pin.removed, pin.position))
        former.append(newest._replace(history=None, stamp=newest.stamp if newest.removed else newest.position))
    return former
