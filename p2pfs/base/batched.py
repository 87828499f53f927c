"""What `itertools.batched` is from Python 3.12 on, and the same for items of different weights."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")


def batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield lists of `size` consecutive items. The last may be shorter."""
    rest = iter(items)
    while batch := list(itertools.islice(rest, size)):
        yield batch


def batched_by_weight(items: Iterable[T], weigh: Callable[[T], float], limit: float) -> Iterator[list[T]]:
    """Yield lists of consecutive items that weigh up to `limit` together. A heavier item is alone in its list."""
    batch: list[T] = []
    total = 0.0
    for item in items:
        if (total := total + (weight := weigh(item))) > limit and batch:
            yield batch
            batch, total = [], weight
        batch.append(item)
    if batch:
        yield batch
