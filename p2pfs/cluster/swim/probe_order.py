"""The probe order: each member once per round, in random order (SWIM, section 4.3)."""

from collections.abc import MutableSequence, Sequence
from typing import Any, Protocol


class RandomSource(Protocol):
    """The part of `random.Random` that is used here."""

    def shuffle(self, x: MutableSequence[Any], /) -> None:
        """Shuffle in place."""

    def sample[T](self, population: Sequence[T], /, k: int) -> list[T]:
        """Choose k distinct elements."""

    def random(self) -> float:
        """Return a number in [0, 1)."""


class ProbeOrder:
    """The ids that remain to be probed in this round."""

    def __init__(self, rng: RandomSource) -> None:
        self._rng = rng
        self._ids: list[str] = []

    def next(self, reachable: set[str]) -> str | None:
        """Return the next id, starting a new round if needed. Return None if no member is reachable."""
        while self._ids:
            id = self._ids.pop()
            if id in reachable:
                return id
        self._ids = sorted(reachable)
        self._rng.shuffle(self._ids)
        return self._ids.pop() if self._ids else None

    def put_first(self, id: str) -> None:
        """Probe this member next."""
        self._ids.append(id)

    def insert_randomly(self, id: str) -> None:
        """Insert a new member at a random position in the current round."""
        if self._ids:
            self._ids.insert(int(self._rng.random() * (len(self._ids) + 1)), id)
