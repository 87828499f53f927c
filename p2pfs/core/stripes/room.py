"""Estimates how much more erasure-coded content a cluster can store."""

from __future__ import annotations

import bisect
from collections.abc import Sequence

from p2pfs.core.redundancy import Redundancy


def usable_with_parity(nodes: Sequence[Sequence[int]], policy: Redundancy, max_per_node: int) -> int:
    """Return the bytes of content that fit in full stripes, given the free bytes on each disk of each node.

    A stripe has at most one block on a disk and `max_per_node` on a node, so large ones may keep unusable space.
    """
    def is_too_much(column: int) -> bool:  # the total size of the blocks at one position of all stripes
        usable = (min(max_per_node * column, sum(min(free, column) for free in disks)) for disks in nodes)
        return sum(usable) < policy.width * column

    columns = range(1, min(2**62, sum(map(sum, nodes)) // policy.width + 1))
    return policy.data * bisect.bisect_left(columns, True, key=is_too_much)
