"""Shares a number of slots among parties, so that no party can lock the others out.

A party may grow while it has less than a multiple of what is still free (Choudhury and Hahne, "Dynamic Queue Length
Thresholds for Shared-Memory Packet Switches", 1998). Alone it gets most of the slots, and parties that keep asking
end up with equal numbers.
"""

from collections.abc import Hashable

FACTOR = 8
"""A single party gets 8/9 of the slots."""


class FairShare:
    """The slots that each party has. Not thread-safe."""

    def __init__(self, slots: int) -> None:
        self._free = slots
        self._held: dict[Hashable, int] = {}

    def resize(self, slots: int) -> None:
        """Change the number of slots. Those that are taken stay so."""
        self._free = slots - sum(self._held.values())

    def try_acquire(self, party: Hashable) -> bool:
        """Take a slot, or return False if the party has its share."""
        held = self._held.get(party, 0)
        if held >= FACTOR * self._free:
            return False
        self._held[party] = held + 1
        self._free -= 1
        return True

    def release(self, party: Hashable) -> None:
        """Return a slot."""
        self._free += 1
        if held := self._held.pop(party) - 1:
            self._held[party] = held
