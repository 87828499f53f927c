"""Like `itertools.batched`, for items of different weights."""

from collections.abc import Callable, Iterable, Iterator


def batched_by_weight[T](items: Iterable[T], weigh: Callable[[T], float], limit: float) -> Iterator[list[T]]:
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
