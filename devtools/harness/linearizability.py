"""Is there an order of operations in which each had its effect between its call and its return?

The search is that of Wing and Gong, "Testing and Verifying Concurrent Objects", 1993, with Lowe's memory of what was
tried ("Testing for Linearizability", 2017), one key at a time, as porcupine does.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

Value = Any


@dataclass(slots=True)
class Operation:
    """On one key: `read` gives its value, `put` sets it, None deletes it, `swap` sets it if it is as `expected`."""

    kind: str
    key: str
    called: float
    value: Value = None
    expected: Value = None
    returned: float = math.inf
    """Never: nobody knows whether it happened, or will."""
    result: Value = None

    def after(self, state: Value) -> tuple[Value, Value]:
        """The key's next value, and the result."""
        if self.kind == "read":
            return state, state
        if self.kind == "swap" and state != self.expected:
            return state, False
        return self.value, True


def is_linear(history: Iterable[Operation]) -> bool:
    """Each key's operations fit some order."""
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.kind != "read" or operation.returned < math.inf:
            keys[operation.key].append(operation)
    return all(
        _has_order([one for one in operations if _is_seen(one, operations)]) or _has_order(operations)
        for operations in (sorted(operations, key=lambda one: one.called) for operations in keys.values())
    )


def _is_seen(one: Operation, operations: list[Operation]) -> bool:
    """It happened, or somebody saw what it would have written. Others are seldom needed, and cost time."""
    return one.returned < math.inf or any(
        one.value == (other.result if other.kind == "read" else other.expected)
        for other in operations if other.returned < math.inf and other.result is not False and other.kind != "put"
    )


def _has_order(operations: list[Operation]) -> bool:
    """Depth first: what is done is a set of bits, and the value; each such pair is looked at once."""
    must = sum(1 << index for index, one in enumerate(operations) if one.returned < math.inf)
    tried: set[tuple[int, Value]] = set()
    stack: list[tuple[int, Value, int]] = [(0, None, 0)]
    while stack:
        done, state, first = stack.pop()
        if done & must == must:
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
        # What ends first is tried first; what may never have happened, last.
        for index in sorted(ready, key=lambda index: -operations[index].returned):
            one = operations[index]
            new, result = one.after(state)
            is_known = one.returned < math.inf
            if one.called > next_end or (is_known and result != one.result) or (not is_known and new == state):
                continue
            now = (done | 1 << index, new)
            if now not in tried:
                tried.add(now)
                stack.append((*now, first))
    return False
