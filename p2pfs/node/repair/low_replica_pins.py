"""Counts pins with fewer replicas than the cluster's setting: stored before it was raised, or with `--replicas`."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.meta.pins import Key, Pin

MAX_TRACKED_PINS = 10_000
"""The most pins to track by key, so that raising their replicas lowers the count. Further pins are only counted."""


class LowReplicaPins:
    """A running count that is updated as records arrive."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._keys: set[Key] = set()
        self._untracked = 0

    def update(self, pins: Iterable[Pin]) -> None:
        """Update the count for records that were added to the catalog or replaced others."""
        for pin in pins:
            if pin.removed or pin.replicas >= self._replicas or (pin.coding and pin.coding.policy.is_coded):
                self._keys.discard(pin.key)
            elif pin.key not in self._keys and len(self._keys) >= MAX_TRACKED_PINS:
                self._untracked += 1
            else:
                self._keys.add(pin.key)

    @property
    def count(self) -> int:
        """The number of live pins below the cluster's setting."""
        return len(self._keys) + self._untracked
