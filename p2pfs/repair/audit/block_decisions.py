"""Decides whether a node should fetch, drop, count or garbage-collect a block.

The audit compares the live set with the local disk. Each node decides from its own, possibly stale, view of the
membership. That is safe because nothing here removes a block: `DROP` and `COLLECT` only propose it to `remover.py`.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.repair.audit.audit_counts import AuditCounts


class ShardView(NamedTuple):
    """A node's view of one shard's placement."""

    me: str
    order: tuple[str, ...]
    """The members that take part in placement, in rank order. Dead ones are included until `out_after`."""
    reachable: frozenset[str]
    eligible: int
    """The number of members that may own the shard."""
    members: int = 0
    """That number if all dead members that are not forgotten returned; 0 means the same as `eligible`."""
    away: frozenset[str] = frozenset()
    """See `Cluster.away`."""


class AuditAction(enum.Flag):
    """The actions needed for a block. Several may apply."""

    NONE = 0
    FETCH = enum.auto()
    """The block should be on this node and is missing."""
    DROP = enum.auto()
    """The block is here but owned by others: drop it once they hold it. A node that owns nothing keeps
    its branches, because it also walks DAGs, but all others must hold them before it leaves permanently.
    """
    COUNT = enum.auto()
    """This node is responsible for counting the block's replicas."""
    COLLECT = enum.auto()
    """The block is here but not live, and may be garbage-collected once it is old enough."""


def target_replicas(view: ShardView, live: LiveBlock) -> int:
    """Return the target replica count, limited by the number of members; 0 for a block that is only kept."""
    return max(1, min(live.replicas, view.eligible)) if live.replicas > 0 else 0


def owners(view: ShardView, live: LiveBlock) -> tuple[str, ...]:
    """Return the members that should hold the block, in rank order.

    Every member holds every branch. A block that is only kept has no owners.
    """
    if live.replicas <= 0:
        return ()
    return view.order if live.is_branch else view.order[: target_replicas(view, live)]


def reachable_replicas(view: ShardView, target: int) -> int:
    """Return how many of so many replicas must be within reach: all but those of owners that are only away."""
    return max(min(1, target), target - len(view.away.intersection(view.order[:target])))


def is_counter(view: ShardView) -> bool:
    """Return whether this node counts the shard's replicas, which is the job of the highest-ranked reachable member."""
    for id in view.order:
        if id == view.me or id in view.reachable:
            return id == view.me
    return False


def decide(view: ShardView, live: LiveBlock | None, is_local: bool) -> AuditAction:
    """Return this node's tasks for a block. `live` is None if no current or recently removed pin refers to it.

    The result is the same for all blocks of a shard with equal `replicas`, `is_branch`, `parity` and `is_local`.
    """
    if live is None:
        return AuditAction.COLLECT if is_local else AuditAction.NONE
    if live.replicas <= 0:
        return AuditAction.NONE
    task = AuditAction.COUNT if is_counter(view) else AuditAction.NONE
    holders = owners(view, live)
    if not is_local:
        return task | AuditAction.FETCH if view.me in holders or live.is_branch else task
    # If all members are draining there are no owners, so our replica is not surplus. A stripe may need it here,
    # which only the audit of stripes can tell.
    return task | AuditAction.DROP if holders and view.me not in holders and not live.parity else task


def count_group(view: ShardView, group: Sequence[LiveBlock], replicas: int, is_certain: bool) -> AuditCounts:
    """Return the audit counts for a group of equivalent blocks in a shard (see `decide`).

    `replicas` is the number of members, including this one, that report holding each block. `is_certain` means that
    every possible holder responded. Only then is a block without replicas lost; otherwise it is silent.
    """
    # A replica for which no node is available cannot be repaired, but still counts as missing.
    target = max(target_replicas(view, group[0]), min(group[0].replicas, view.members)) if group else 0
    if target == 0:
        return AuditCounts()
    blocks, size = len(group), sum(live.size for live in group)
    counts = AuditCounts(live_blocks=blocks, live_bytes=size)
    if replicas >= reachable_replicas(view, target):
        return counts
    counts = counts._replace(below_blocks=blocks, below_bytes=size)
    if replicas == 1:
        return counts._replace(single_blocks=blocks, single_bytes=size)
    if replicas > 1:
        return counts
    if is_certain:
        return counts._replace(lost_blocks=blocks, lost_bytes=size)
    return counts._replace(silent_blocks=blocks, silent_bytes=size)
