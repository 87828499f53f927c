"""Notices that a disk of any member has gone, so that running writes can check their blocks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from p2pfs.core.swim.member import Member
from p2pfs.store.age_clock import since_boot_s


class DiskLosses:
    """Remembers when this node last saw a disk go. No method takes I/O."""

    def __init__(self) -> None:
        self.own_disks: Callable[[], set[str]] = set
        """Returns the IDs of this node's readable disks. What it gossips about them is a moment old."""
        self._own: set[str] = set()
        self._working: dict[str, int] = {}
        self._noticed_at = -math.inf

    def observe(self, members: Iterable[Member]) -> None:
        """Compare the members' working disks with those of the previous call."""
        before, self._working = self._working, {it.id: 0 if it.fault else max(1, it.disks) for it in members}
        if any(count < before.get(id, 0) for id, count in self._working.items()):
            self._noticed_at = since_boot_s()
        self._observe_own()

    def _observe_own(self) -> None:
        before, self._own = self._own, self.own_disks()
        if before - self._own:
            self._noticed_at = since_boot_s()

    def any_since(self, since: float) -> bool:
        """Return whether a loss was noticed at or after this time of `since_boot_s`."""
        self._observe_own()
        return self._noticed_at >= since
