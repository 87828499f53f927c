"""Pins that want fewer copies than the cluster's setting: stored before it was raised, or with `--replicas`."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.meta.pins import Key, Pin

MOST = 10_000
"""Pins that are remembered, so that they count no longer once they are raised; of more, only how many they are."""


class LowReplicaPins:
    """Their number, kept up as pins come."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._keys: set[Key] = set()
        self._beyond = 0

    def note(self, pins: Iterable[Pin]) -> None:
        """These are in the catalog now, in place of what it had under their keys."""
        for pin in pins:
            if pin.removed or pin.replicas >= self._replicas:
                self._keys.discard(pin.key)
            elif pin.key not in self._keys and len(self._keys) >= MOST:
                self._beyond += 1
            else:
                self._keys.add(pin.key)

    @property
    def count(self) -> int:
        """How many there are."""
        return len(self._keys) + self._beyond
