"""The state of each shard as one character, for the console."""

from __future__ import annotations

from p2pfs.content.stripes.rules.counts import StripeCounts
from p2pfs.repair.audit.audit_counts import AuditCounts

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


def stripe_shard_state(counts: StripeCounts) -> str:
    """Return a shard's state from the audit counts of its stripes."""
    by_state = {
        LOST: counts.lost, UNAVAILABLE: counts.unreachable, SINGLE: counts.at_risk, DEGRADED: counts.degraded,
        HEALTHY: counts.stripes,
    }
    return max((state for state, count in by_state.items() if count), default=UNKNOWN)
