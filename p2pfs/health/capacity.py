"""Estimates how much more a cluster can store, and up to which level it can repair a lost disk.

Placement goes by weight, not by free space. So the estimate fills the disks at the rates that their weights give them,
takes out each one that becomes full, and ends when too few are left for a block's replicas or for a stripe.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.protocol.wire import MAX_BLOCK

_TOLERANCE = 0.01
"""Disks that become full within this share of the result count as full together, which bounds the number of steps."""
_NEWTON_STEPS = 30
_MAX_NODES = 32
"""A larger cluster is estimated from a sample of its members."""


class DiskSpace(NamedTuple):
    """A disk's weight in placement, and its bytes."""

    weight: float
    used: float
    free: float


class NodeSpace(NamedTuple):
    """A member's weight in placement, and its disks that take blocks."""

    weight: float
    disks: tuple[DiskSpace, ...]
    is_part_time: bool = False

    @classmethod
    def of(
        cls, weight: float, used: int, free: int, disks: Iterable[DiskReport], is_part_time: bool = False
    ) -> NodeSpace:
        """Divide a member's free space among its disks. Those on one device each report all of its space."""
        if not (working := [it for it in disks if it.is_working]):
            return cls(weight, (DiskSpace(1, used, max(0, free)),), is_part_time)
        share = min(1, free / max(1, sum(it.free_bytes for it in working)))
        spaces = tuple(DiskSpace(max(1, it.size), it.used_bytes, it.free_bytes * share) for it in working)
        return cls(weight, spaces, is_part_time)

    def without_full_disks(self) -> NodeSpace:
        """Return it with only the disks that have space for a block."""
        return self._replace(disks=tuple(it for it in self.disks if it.free >= MAX_BLOCK))


class Layout(NamedTuple):
    """How content is spread: each block of `policy` on a disk of its own, and at most `per_node` on one member."""

    policy: Redundancy
    per_node: int

    @classmethod
    def of_stripes(cls, policy: Redundancy, survival: Survival) -> Layout:
        """Return the layout of stripes that survive this much."""
        return cls(policy, policy.parity if survival.nodes else policy.width)


def usable_bytes(nodes: Sequence[NodeSpace], layout: Layout) -> int:
    """Return the bytes of large files that still fit with this layout."""
    return _fill(nodes, layout)[0]


def part_time_bytes(nodes: Sequence[NodeSpace], layout: Layout) -> int:
    """Return how much of the part-time members' space those files would take."""
    return _fill(nodes, layout)[1]


def _as_one_domain(nodes: Sequence[NodeSpace]) -> list[NodeSpace]:
    """Return the members with all part-time ones as one."""
    part_time, others = [it for it in nodes if it.is_part_time], [it for it in nodes if not it.is_part_time]
    if not part_time or not others:
        return [it._replace(is_part_time=False) for it in nodes]
    disks = tuple(
        disk._replace(weight=node.weight * disk.weight / sum(it.weight for it in node.disks))
        for node in part_time if node.weight for disk in node.disks
    )
    return [*others, NodeSpace(sum(it.weight for it in part_time), disks, True)]


def _fill(nodes: Sequence[NodeSpace], layout: Layout) -> tuple[int, int]:
    nodes = _as_one_domain(nodes)
    if (stride := len(nodes) // max(_MAX_NODES, 3 * layout.policy.width)) > 1:
        sample = sorted(nodes, key=lambda it: sum(map(_free, it.disks)))[stride // 2 :: stride]
        content, taken = _fill(sample, layout)
        return content * len(nodes) // len(sample), taken
    unused = MAX_BLOCK if layout.policy.is_coded else 0  # a stripe is begun only on disks that are not full
    free = [[max(0.0, disk.free - unused) for disk in node.disks] for node in nodes]
    on_part_time = 0.0
    column = 0.0  # the size of the blocks at one position of all stripes, or of one replica
    while rates := _rates(nodes, free, layout):
        times = {(node, disk): free[node][disk] / rate for (node, disk), rate in rates.items()}
        step = min(times.values())
        column += step
        on_part_time += step * sum(rate for (node, _), rate in rates.items() if nodes[node].is_part_time)
        for (node, disk), time in times.items():
            free[node][disk] = (time - step) * rates[node, disk] if time - step > _TOLERANCE * column else 0.0
    return round(column * layout.policy.data), round(on_part_time)


def repair_level(nodes: Sequence[NodeSpace], layout: Layout) -> float:
    """Return the share of all space up to which the others can hold what any one disk has; 0 without a spare disk."""
    empty = [
        node._replace(disks=tuple(sorted((DiskSpace(it.weight, 0, it.used + it.free) for it in node.disks), key=_free)))
        for node in nodes
    ]
    if not (total := sum(_free(disk) for node in empty for disk in node.disks)):
        return 0.0
    largest = max(range(len(empty)), key=lambda it: empty[it].disks[-1].free)
    weakest = min(range(len(empty)), key=lambda it: sum(map(_free, empty[it].disks[:-1])))
    remaining = (
        [node._replace(disks=node.disks[:-1]) if number == loser else node for number, node in enumerate(empty)]
        for loser in {largest, weakest}
    )
    return min(usable_bytes(it, layout) for it in remaining) * layout.policy.overhead / total


def fill_level(nodes: Sequence[NodeSpace]) -> float:
    """Return the share of all space that blocks take."""
    disks = [disk for node in nodes for disk in node.disks]
    return sum(it.used for it in disks) / max(1, sum(it.used + it.free for it in disks))


def write_replicas(free_bytes: Iterable[float], target: int, quorum: int) -> int:
    """Return the replicas that a write gets now. It accepts fewer than `target`, but fails with fewer than `quorum`."""
    return max(quorum, min(target, sum(size >= MAX_BLOCK for size in free_bytes)))


def _free(disk: DiskSpace) -> float:
    return disk.free


def _rates(nodes: Sequence[NodeSpace], free: list[list[float]], layout: Layout) -> dict[tuple[int, int], float]:
    """Return the blocks that each disk gets of a stripe, on average. The result is empty if too few have space."""
    open_disks = [[disk for disk, left in enumerate(own) if left] for own in free]
    limits = [
        min(len(own), _most_blocks(node, nodes, layout)) * (node.weight > 0)
        for node, own in zip(nodes, open_disks, strict=True)
    ]
    if sum(limits) < layout.policy.width:
        return {}
    counts, left, turn = [0.0] * len(nodes), layout.policy.width, 0
    while left > 0:  # members get their second block only after all others have their first
        takers = [node for node, limit in enumerate(limits) if limit > turn]
        for node, chance in zip(takers, _chances([nodes[it].weight for it in takers], left), strict=True):
            counts[node] += chance
        left, turn = left - len(takers), turn + 1
    return {
        (node, disk): chance for node, own in enumerate(open_disks) if counts[node]
        for disk, chance in zip(own, _chances([nodes[node].disks[it].weight for it in own], counts[node]), strict=True)
        if chance
    }


def _most_blocks(node: NodeSpace, nodes: Sequence[NodeSpace], layout: Layout) -> int:
    """Part-time members take a stripe's parity count, or one replica and those for which no other member is left."""
    if not node.is_part_time:
        return layout.per_node
    policy = layout.policy
    return policy.parity if policy.is_coded else min(policy.parity, max(1, policy.width - len(nodes) + 1))


def _chances(weights: Sequence[float], count: float) -> list[float]:
    """Return the chance of each to be among the first `count` in a weighted order.

    This is the approximation of Rosén, "Asymptotic theory for order sampling", 1997: `1 - exp(-weight * t)`, with the
    `t` for which the chances add up to `count`.
    """
    if count >= len(weights):
        return [1.0] * len(weights)
    t = 0.0
    for _ in range(_NEWTON_STEPS):
        misses = [math.exp(-it * t) for it in weights]
        if (lacking := count - len(weights) + sum(misses)) < 1e-9:
            break
        t += lacking / sum(weight * miss for weight, miss in zip(weights, misses, strict=True))
    return [1 - math.exp(-it * t) for it in weights]
