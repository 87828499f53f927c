"""The result of one node's audit: its blocks, counted by their reachable replicas."""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.formats.json_records import (
    Count,
)


class AuditCounts(NamedTuple):
    """One node's audit result: the blocks that it is responsible for counting, by their reachable replicas."""

    live_blocks: Count = 0
    live_bytes: Count = 0
    below_blocks: Count = 0
    """Under-replicated blocks. They include the single, silent and lost ones."""
    below_bytes: Count = 0
    single_blocks: Count = 0
    """Blocks with exactly one replica that should have more."""
    single_bytes: Count = 0
    silent_blocks: Count = 0
    """Blocks with no known replica while some member is down or did not respond."""
    silent_bytes: Count = 0
    lost_blocks: Count = 0
    """Blocks with no replica although every member responded."""
    lost_bytes: Count = 0
    missing_blocks: Count = 0
    """Blocks that this node should hold but lacks, and will fetch."""
    missing_bytes: Count = 0
    displaced_blocks: Count = 0
    """Blocks that this node should hold but has no space for. Lower-ranked nodes hold them; they do not count as
    missing.
    """
    displaced_bytes: Count = 0


def total(counts: Iterable[AuditCounts]) -> AuditCounts:
    """Sum the counts field by field."""
    return AuditCounts(*map(sum, zip(AuditCounts(), *counts, strict=True)))


# --- states of shards ----------------------------------------------------------------------------------
# The state of each shard as one character, for the console.

UNKNOWN, EMPTY, HEALTHY, DEGRADED, SINGLE, UNAVAILABLE, LOST = "0123456"
"""Shard states, from best to worst. A shard has the state of its worst block, or UNKNOWN if no responding node counts
it.
"""


def shard_state(counts: AuditCounts) -> str:
    """Return a shard's state from the audit counts of its blocks."""
    if counts.lost_blocks:
        return LOST
    if counts.silent_blocks:
        return UNAVAILABLE
    if counts.single_blocks:
        return SINGLE
    if counts.below_blocks:
        return DEGRADED
    return HEALTHY if counts.live_blocks else EMPTY
