"""Combines the audit results of all nodes into the cluster health that `status` reports."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from p2pfs.disks.fill_level import NO_WRITABLE_DISK
from p2pfs.formats.problems import (
    VERDICTS,
    Advice,
    DownMember,
    Problem,
    lost_problem,
    run,
    worst_first,
)
from p2pfs.health.node_shortage import Shortage
from p2pfs.repair.audit.audit_counts import AuditCounts, total
from p2pfs.units import format_duration, format_size


class OneWayLink(NamedTuple):
    """A member that can connect to others but accepts no connections from them, as behind a firewall or NAT."""

    inside: str
    outside: str
    """Names of the members that cannot reach it."""
    address: str

    @property
    def text(self) -> str:
        """The problem and its remedy, for the operator."""
        return (
            f"{self.inside} reaches {self.outside}, and cannot be reached at {self.address}: open that port to "
            "all members, or set [node] advertise there to an address that is open"
        )


class Health(NamedTuple):
    """The overall health of the cluster."""

    verdict: str
    """`lost` if some blocks have no replica; `at-risk` if some have at most one reachable replica; `degraded` if some
    are under-replicated or a member is down; otherwise `healthy`. Any node's `Problem` can lower it.
    """
    reasons: tuple[str, ...]
    """Explanations for the operator, most severe first: the problem, its extent, its duration and the remedy."""
    left_bytes: int
    """Bytes that remain to be copied or moved."""
    time_to_go_s: float | None
    """Estimated time until that is done if nothing else changes; None if unknown."""
    advice: tuple[tuple[str, Advice], ...] = ()
    """The remedies, each with the reason that names it."""


def evaluate(
    counts: Mapping[str, AuditCounts], down: Sequence[DownMember], unresponsive: Sequence[str], achievable: int,
    replicas: int, rate: int, is_current: bool, unaudited: Sequence[str] = (), one_way: Sequence[OneWayLink] = (),
    problems: Sequence[Problem] = (), shortage: Shortage | None = None, full: Sequence[str] = (),
    unreadable_disks: Sequence[str] = (),
    measured_s: float = 0.0,
) -> Health:
    """Derive the cluster's health from the nodes' reports.

    - `counts` and `problems` come from the nodes that responded; `counts` is keyed by name.
    - `unresponsive` names live nodes that did not respond, `unaudited` those that have not finished an audit since
      they started, and `full` those without space for a block.
    - `replicas` is the configured replication factor, and `achievable` what the members can hold.
    - `rate` is each node's repair limit in bytes per second. The time left follows from it, unless it is `measured_s`.
    - `is_current` says that the audits reflect the latest change of members and pins.
    - `one_way` lists one-way connectivity failures.
    - `unreadable_disks` names the disks that may hold blocks which no member has now.
    - With a `shortage`, missing replicas do not count as pending work.
    """
    totals = total(counts.values())
    left_bytes = max(totals.below_bytes, totals.missing_bytes)
    eta_s = _eta_s(counts, totals, down, unresponsive, rate)
    eta_s = measured_s if measured_s and eta_s is not None else eta_s
    if shortage is not None:
        left_bytes = totals.missing_bytes
        eta_s = eta_s if totals.missing_blocks else None
    if stalled := [name for name in full if name in counts and counts[name].missing_blocks]:
        eta_s = None
    absent = sorted([*(one.name for one in down), *unresponsive])
    shortages = [] if shortage is None else [Problem("degraded", shortage.text, (Advice("add-node"),))]
    of_blocks = block_problems(totals, absent, unreadable_disks)
    of_members = _member_problems(down, unresponsive, unaudited, shortage is None or shortage.has_takeover)
    found = [*worst_first([*shortages, *of_blocks, *problems]), *of_members]
    reasons = [it.text for it in found]
    reasons += _repair_reasons(counts, totals, eta_s)
    no_space = [
        Problem("healthy", f"{name} has no free space for its missing blocks; free up space, or add a node", (
            Advice("add-space", name), Advice("add-node"),
        ))
        for name in stalled
    ]
    reasons += [it.text for it in no_space]
    reasons += [one.text for one in one_way]
    if achievable < replicas and shortage is None:
        reasons.append(f"{replicas} replicas are configured, but the current members can hold only {achievable}")
    if not is_current:
        reasons.append("the audit has not caught up with the latest change yet")
    verdicts = [_verdict(totals, [*down, *unresponsive, *unaudited, *one_way]), *(it.verdict for it in problems)]
    advice = tuple((it.text, remedy) for it in (*found, *no_space) for remedy in it.advice)
    return Health(max(verdicts, key=VERDICTS.index), tuple(reasons), left_bytes, eta_s, advice)


def _verdict(totals: AuditCounts, unknown: Sequence[object]) -> str:
    if totals.lost_blocks:
        return "lost"
    if totals.silent_blocks or totals.single_blocks:
        return "at-risk"
    # Missing blocks alone are only rebalancing: enough replicas exist elsewhere until they arrive.
    return "degraded" if totals.below_blocks or unknown else "healthy"


def check_stop(
    only_here_blocks: int, only_here_bytes: int, unreadable: int, has_pins_elsewhere: bool, others: int, quorum: int,
    down: Sequence[str],
) -> tuple[list[str], list[str]]:
    """Return the reasons not to stop a node now, and remarks on the effects of stopping it.

    `only_here_*` count the blocks that no other member has, and `unreadable` the roots whose blocks cannot be
    enumerated. `others` is the number of other members that can accept blocks, `quorum` the write quorum, and `down`
    the names of those that are dead or without their disk.
    """
    reasons, remarks = [], []
    if only_here_blocks:
        reasons.append(f"{_blocks_are(only_here_blocks, only_here_bytes)} on no other member that answers")
    if unreadable:
        reasons.append(f"the blocks of {unreadable} roots cannot be listed: some branches cannot be read")
    if not has_pins_elsewhere:
        reasons.append("some pins on this node are not replicated to any other member")
    if others < quorum:
        text = f"stores would fail: they need {quorum} nodes, and {others} would be left"
        if down:
            reasons.append(f"{text}; bring back {', '.join(sorted(down))} first")
        else:
            remarks.append(f"{text} until this one is back")
    return reasons, remarks


def _eta_s(
    counts: Mapping[str, AuditCounts], totals: AuditCounts, down: Sequence[DownMember], unresponsive: Sequence[str],
    rate: int
) -> float | None:
    if totals.lost_blocks or totals.silent_blocks or unresponsive:
        return None
    if totals.missing_blocks:
        return max(one.missing_bytes for one in counts.values()) / rate
    if not totals.below_blocks:
        return 0.0
    # Repair has not started: it waits for the takeover of a dead member's shards, assumed to be spread evenly.
    waits = [one.left_s for one in down if one.left_s > 0]
    return min(waits, default=0.0) + totals.below_bytes / max(1, len(counts)) / rate


def block_problems(
    totals: AuditCounts, absent: Sequence[str], unreadable_disks: Sequence[str] = ()
) -> Iterable[Problem]:
    """Yield the block problems in the counts. `absent` names the members that are down or did not respond."""
    if totals.lost_blocks:
        lost = _blocks_are(totals.lost_blocks, totals.lost_bytes)
        yield lost_problem(f"{lost} on no {'available disk' if unreadable_disks else 'member'}", unreadable_disks)
    if totals.silent_blocks:
        unavailable = _blocks_are(totals.silent_blocks, totals.silent_bytes)
        remedy = f"; bring back {', '.join(absent)}" if absent else ""
        yield Problem("at-risk", f"{unavailable} on no member that answered{remedy}")
    if totals.single_blocks:
        yield Problem("at-risk", f"{_blocks_have(totals.single_blocks, totals.single_bytes)} only one replica left")
    if totals.below_blocks:
        yield Problem("degraded", f"{_blocks_are(totals.below_blocks, totals.below_bytes)} under-replicated")


def _member_problems(
    down: Sequence[DownMember], unresponsive: Sequence[str], unaudited: Sequence[str], has_takeover: bool
) -> Iterable[Problem]:
    for one in sorted(down, key=lambda one: one.left_s):
        if one.left_s > 0:
            takeover = f"are taken over in {format_duration(one.left_s)} unless it comes back"
        else:
            takeover = f"have been reassigned; {'repair it' if one.fault else 'bring it back, or `forget` it'}"
        problem = f"the disk of {one.name} rejects writes, {one.fault}" if one.fault else f"dead: {one.name}"
        if one.fault == NO_WRITABLE_DISK:
            problem = f"on {one.name}, {one.fault}"
        forget = run("forget", one.name, only_if="gone")
        advice = (Advice("inspect", one.name),) if one.fault else (Advice("bring-back-node", one.name), forget)
        yield Problem("degraded", f"{problem}; its shards {takeover}" if has_takeover else problem, advice)
    if unaudited:
        text = f"{', '.join(unaudited)} started recently, and the first audit is still running"
        yield Problem("degraded", text, (Advice("wait"),))
    if unresponsive:
        text = f"no answer from {', '.join(sorted(unresponsive))}: these counts omit their missing blocks"
        yield Problem("degraded", text, (Advice("wait"),))


def _repair_reasons(counts: Mapping[str, AuditCounts], totals: AuditCounts, eta_s: float | None) -> Iterable[str]:
    if totals.missing_blocks:
        names = ", ".join(sorted(name for name, one in counts.items() if one.missing_blocks))
        activity = "being restored" if totals.below_blocks else "rebalancing"
        eta = "" if eta_s is None else f", {format_duration(eta_s)} to go"
        yield f"{activity}: {_quantity(totals.missing_blocks, totals.missing_bytes)} to {names}{eta}"
    if totals.displaced_blocks:
        names = ", ".join(sorted(name for name, one in counts.items() if one.displaced_blocks))
        amount = _quantity(totals.displaced_blocks, totals.displaced_bytes)
        yield f"no free space for {amount} on {names}, so other nodes hold them; add space, or add a node"


def _quantity(blocks: int, size: int) -> str:
    return f"{blocks:,} block{'' if blocks == 1 else 's'} ({format_size(size)})"


def _blocks_are(blocks: int, size: int) -> str:
    return f"{_quantity(blocks, size)} {'is' if blocks == 1 else 'are'}"


def _blocks_have(blocks: int, size: int) -> str:
    return f"{_quantity(blocks, size)} {'has' if blocks == 1 else 'have'}"
