"""Decides which versions of a name a limit on their number lets go."""

import enum
from collections.abc import Iterable, Iterator

from p2pfs.catalog.pins import Key, Pin
from p2pfs.formats.ipld.cid import CID


class Worth(enum.IntEnum):
    """How much of its source a version holds. None makes up for one of more worth.

    A failed dump gives an empty stream, and a disk that is not mounted an empty directory.
    """

    EMPTY = 0
    PARTIAL = 1
    COMPLETE = 2

    @classmethod
    def of(cls, pin: Pin) -> Worth:
        """Return that of a version."""
        if pin.is_empty:
            return cls.EMPTY
        return cls.PARTIAL if pin.is_partial else cls.COMPLETE


def beyond_newest(versions: Iterable[Pin], count: int) -> Iterator[Pin]:
    """Yield the versions, given newest first, that `count` newer ones of at least their worth replace.

    Neighbours with the same content count once: many workers may have stored it at the same moment.
    """
    newer = dict.fromkeys(Worth, 0)
    last_counted: dict[Worth, CID] = {}
    for pin in versions:
        if newer[Worth.of(pin)] >= count:
            yield pin
        for worth in Worth:
            if worth <= Worth.of(pin) and last_counted.get(worth) != pin.cid:
                newer[worth] += 1
                last_counted[worth] = pin.cid


def without_tagged(doomed: Iterable[Pin], versions: Iterable[Pin]) -> list[Pin]:
    """Return the `doomed` ones that no tag leads to, now or after an expiry. `versions` are all, newest first."""
    settled: set[str] = set()
    spared: set[Key] = set()
    for pin in versions:
        if not settled.issuperset(pin.tags):
            spared.add(pin.key)
        if pin.expires is None:
            settled.update(pin.tags)
    return [pin for pin in doomed if pin.key not in spared]
