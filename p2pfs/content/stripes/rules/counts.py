"""Counts stripes by their state, and turns the totals into the problems that `status` reports."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

from p2pfs.content.stripes.rules.decisions import Assessment
from p2pfs.content.stripes.rules.survival import Survival, weakest
from p2pfs.formats.json_records import (
    Count,
)
from p2pfs.formats.problems import Advice, DownMember, Problem, lost_problem
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.units import format_size


class StripeCounts(NamedTuple):
    """The state of some live stripes. A stripe is in at most one of `degraded`, `at_risk`, `unreachable` and `lost`."""

    stripes: Count = 0
    content_bytes: Count = 0
    stored_bytes: Count = 0
    """The content and its parity."""
    degraded: Count = 0
    """Stripes that survive a further loss, but fewer than they should."""
    at_risk: Count = 0
    """Stripes that can be read, but would not survive the loss of one more disk."""
    unreachable: Count = 0
    """Stripes with too few blocks, while some member is down or did not respond."""
    lost: Count = 0
    left_bytes: Count = 0
    """The size of the blocks that are still to be rebuilt or moved."""
    read_bytes: Count = 0
    """About how much repair has to read for that."""
    survival: Survival | None = None
    """What all of the stripes survive; None if there are none."""


def count_stripe(stripe: Stripe, assessment: Assessment, is_certain: bool) -> StripeCounts:
    """Return the counts of one stripe. `is_certain` means that every possible holder responded."""
    survival, sizes = assessment.survival, stripe.sizes
    is_short = survival.disks < stripe.policy.parity or not survival.covers(assessment.planned)
    left_bytes = sum(sizes[it] for it in assessment.absent if not assessment.lacks_space)
    return StripeCounts(
        1, sum(stripe.leaf_sizes), sum(sizes), degraded=int(is_short and survival.disks > 0),
        at_risk=int(survival.disks == 0), unreachable=int(survival.disks < 0 and not is_certain),
        lost=int(survival.disks < 0 and is_certain), left_bytes=left_bytes,
        read_bytes=sum(stripe.leaf_sizes) if is_short and left_bytes else left_bytes, survival=survival,
    )


def total_counts(counts: Iterable[StripeCounts]) -> StripeCounts:
    """Sum the counts, and take the weakest survival."""
    rows = list(counts)  # each HEALTH sums thousands, and `zip` would make an object for each
    survivals = {it.survival for it in rows if it.survival}
    sums = [sum(map(itemgetter(column), rows)) for column in range(len(StripeCounts._fields) - 1)]
    return StripeCounts._make([*sums, weakest(survivals) if survivals else None])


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
