"""Checks linearizability: whether each operation of a history can take effect between its call and its return.

The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with Lowe's memoization
("Testing for Linearizability", 2017). Like porcupine, it checks one key at a time.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

Value = Any


class Step(Protocol):
    """An operation of any model."""

    called: float
    returned: float
    result: Value

    @property
    def is_read(self) -> bool:
        """Whether it changed nothing, whenever it took effect."""

    def after(self, state: Value) -> tuple[Value, Value]:
        """Return the next state, which must be hashable, and the result that the operation has in this state."""


@dataclass(slots=True)
class Operation:
    """An operation on one key: `read`, `put` (None deletes) or `swap`, which sets the value if it equals `expected`."""

    kind: str
    key: str
    called: float
    value: Value = None
    expected: Value = None
    returned: float = math.inf
    """Infinity if it never returned, so that it may or may not take effect."""
    result: Value = None

    @property
    def is_read(self) -> bool:
        """See `Step`."""
        return self.kind == "read"

    def after(self, state: Value) -> tuple[Value, Value]:
        """Return the key's next value and the operation's result."""
        if self.kind == "read":
            return state, state
        if self.kind == "swap" and state != self.expected:
            return state, False
        return self.value, True


def is_linear(history: Iterable[Operation]) -> bool:
    """Return whether the operations on every key are linearizable."""
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.kind != "read" or operation.returned < math.inf:
            keys[operation.key].append(operation)
    return all(
        has_order([one for one in operations if _is_observed(one, operations)]) or has_order(operations)
        for operations in (sorted(operations, key=lambda one: one.called) for operations in keys.values())
    )


def _is_observed(one: Operation, operations: list[Operation]) -> bool:
    """Return whether it completed or its value was observed. Other operations are rarely needed and slow the search."""
    return one.returned < math.inf or any(
        one.value == (other.result if other.kind == "read" else other.expected)
        for other in operations if other.returned < math.inf and other.result is not False and other.kind != "put"
    )


def has_order(operations: Sequence[Step], initial: Value = None) -> bool:
    """Return whether operations on one key, sorted by their calls, are linearizable.

    The search is depth-first. A state is the bitset of applied operations and the value, and is visited only once.
    """
    required = sum(1 << index for index, one in enumerate(operations) if one.returned < math.inf)
    tried: set[tuple[int, Value]] = set()
    stack: list[tuple[int, Value, int]] = [(0, initial, 0)]
    while stack:
        done, state, first = stack.pop()
        if done & required == required:
            return True
        while done >> first & 1:
            first += 1
        next_end = math.inf
        ready = []
        for index in range(first, len(operations)):
            one = operations[index]
            if one.called > next_end:
                break
            if not done >> index & 1:
                next_end = min(next_end, one.returned)
                ready.append(index)
        # Try the operation that returned first, and leave those that never returned for last.
        successors = []
        for index in sorted(ready, key=lambda index: -operations[index].returned):
            one = operations[index]
            new, result = one.after(state)
            is_known = one.returned < math.inf
            if one.called > next_end or (is_known and result != one.result) or (not is_known and new == state):
                continue
            if one.is_read:  # nothing is lost by placing it at once
                successors = [(done | 1 << index, new)]
                break
            successors.append((done | 1 << index, new))
        for now in successors:
            if now not in tried:
                tried.add(now)
                stack.append((*now, first))
    return False
