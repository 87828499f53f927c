"""Looks for damage to the metadata that may have hidden a root from the last walk. Removals wait for this."""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark.walk import Walks


class WalkChecks:
    """Each check reads a whole file, and so runs only until it has passed once since the last walk."""

    def __init__(self, walks: Walks, gc_roots: GcRoots, read_indexes: Callable[[], None]) -> None:
        self._walks, self._gc_roots, self._read_indexes = walks, gc_roots, read_indexes
        self._passed: dict[Callable[[], None], int] = {}
        """For each check, the last walk after which it has passed."""
        self._verify_s = 0.0
        self._checking = green.Semaphore()

    def walked_all_pins(self) -> bool:
        """Return whether the walk visited every pin. A damaged catalog hides some, and is rebuilt by this check."""
        self._once_per_walk(self._gc_roots.replicated_catalog.check)
        return self._walks.basis.catalog == self._gc_roots.basis.catalog

    def walked_all_rows(self) -> bool:
        """Return whether the walk visited every ledger row. A damaged or replaced ledger hides some."""
        try:
            self._once_per_walk(self._gc_roots.check_complete)
        except errors.Unready:
            return False
        return self._walks.basis == self._gc_roots.basis

    def verify(self) -> None:
        """Run all checks. Damage starts a rebuild, which changes `LiveSet.version`. Raises P2pfsError."""
        begin = time.monotonic()
        self._once_per_walk(self._gc_roots.replicated_catalog.check)
        self._once_per_walk(self._gc_roots.check_complete)
        if not self.verify_indexes():
            raise errors.Unready("a damaged index is being rebuilt")
        self._verify_s = max(self._verify_s, time.monotonic() - begin)

    def verify_indexes(self) -> bool:
        """Read the indexes that were restored at the start, once. Returns False if one was damaged, and is gone."""
        try:
            self._once_per_walk(self._read_indexes)
        except (LiveIndexLost, StripeIndexLost):
            return False
        return True

    def take_verify_s(self) -> float:
        """Return the longest time that `verify` has taken since the last call."""
        verify_s, self._verify_s = self._verify_s, 0.0
        return verify_s

    def _once_per_walk(self, check: Callable[[], None]) -> None:
        with self._checking:
            if self._passed.get(check) != (walks := self._walks.completed):
                check()
                self._passed[check] = walks
