"""Says what the counts of stripes mean: their problems, the time of their repair, their cost, and what they survive."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from p2pfs.formats.problems import Advice, DownMember, Problem, lost_problem
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.repair.audit.audit_counts import DEGRADED, HEALTHY, LOST, SINGLE, UNAVAILABLE, UNKNOWN
from p2pfs.units import format_size


def stripe_problems(totals: StripeCounts, absent: Sequence[str], unreadable_disks: Sequence[str]) -> Iterator[Problem]:
    """Yield the problems in the counts. `absent` names the members that are down or did not respond."""
    remedy = f"; bring back {', '.join([*absent, *unreadable_disks])}" if absent or unreadable_disks else ""
    if totals.lost:
        yield lost_problem(f"{_stripes(totals.lost)} cannot be rebuilt", [*absent, *unreadable_disks])
    if totals.unreachable:
        yield Problem("at-risk", f"{_stripes(totals.unreachable)} cannot be read at the moment{remedy}")
    advice = (Advice("wait"),)
    if not totals.left_bytes:  # repair has done what it can
        remedy += f"{', or' if remedy else ';'} add a disk or a node with free space to repair onto"
        advice = (Advice("add-disk"),)
    if totals.at_risk:
        text = f"{_stripes(totals.at_risk)} would not survive the loss of one more disk{remedy}"
        yield Problem("at-risk", text, advice)
    if totals.degraded:
        text = f"{_stripes(totals.degraded)} would survive fewer losses than configured{remedy}"
        yield Problem("degraded", text, advice)


def repair_time_s(nodes: Collection[StripeCounts], down: Iterable[DownMember], rate: int) -> float | None:
    """Estimate when all blocks are in place, or return None if some stripe cannot be repaired now.

    Each node repairs the stripes that it counts at `rate`. The blocks of a dead member wait for its takeover.
    """
    if any(it.lost or it.unreachable for it in nodes):
        return None
    if not (most := max((it.read_bytes for it in nodes), default=0)):
        return 0.0
    return max([0.0, *(it.left_s for it in down)]) + most / rate


def summary(totals: StripeCounts) -> str:
    """Say what the erasure-coded content costs and survives. The result is empty if there is none."""
    if totals.survival is None:
        return ""
    return (
        f"{format_size(totals.content_bytes)} of content in {_stripes(totals.stripes)} takes "
        f"{cost_text(totals.content_bytes, totals.stored_bytes)}; {survival_text(totals.survival)}"
    )


def cost_text(content_bytes: int, stored_bytes: int) -> str:
    """Say how much space some content takes: "9.0 MiB (1.50 times)"."""
    return format_size(stored_bytes) + (f" ({stored_bytes / content_bytes:.2f} times)" if content_bytes else "")


def survival_text(survival: Survival) -> str:
    """Say what some content survives, as a clause."""
    return "some of it cannot be read" if survival.disks < 0 else f"it survives {survival.text}"


def _stripes(count: int) -> str:
    return f"{count:,} stripe{'s' * (count != 1)}"


def stripe_shard_state(counts: StripeCounts) -> str:
    """Return a shard's state from the audit counts of its stripes."""
    by_state = {
        LOST: counts.lost, UNAVAILABLE: counts.unreachable, SINGLE: counts.at_risk, DEGRADED: counts.degraded,
        HEALTHY: counts.stripes,
    }
    return max((state for state, count in by_state.items() if count), default=UNKNOWN)
