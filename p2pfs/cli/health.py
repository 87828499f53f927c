"""Implements `peers` and `status`, which show the state of the cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from p2pfs.cli.context import Call, amount, lasted, plain, size

if TYPE_CHECKING:
    from p2pfs.client.reports import AuditState, ScrubState, Status
    from p2pfs.core.health import Figures
    from p2pfs.core.raft.group_view import LedgerView

MAX_LOST = 20
"""Maximum number of lost pins in text output. --json lists all."""


def peers(call: Call) -> int:
    """Print a table of all members, with `*` marking the node that was queried."""
    titles = ("NAME", "STATE", "ADDRESS", "ZONE", "CAPACITY", "USED", "RTT", "SEEN", "VERSION", "ID")
    now = time.time()
    call.output.table(titles, (
        (plain(row), (
            f"{row.name}{'*' if row.self else ''}", row.state, row.address or "-", row.zone or "-",
            "-" if row.capacity is None else f"{row.capacity:g}", size(row.used),
            "-" if row.rtt_ms is None else f"{row.rtt_ms:.1f} ms",
            "-" if row.last_seen is None else f"{max(0, now - row.last_seen):.0f} s ago", row.version, row.id[:12],
        ))
        for row in call.client.peers()
    ))
    return 0


def status(call: Call) -> int:
    """Print the cluster's health. Exits with 0 only if it is healthy."""
    found = call.client.status()
    call.output.result(plain(found), "\n".join(lines(found, time.time())))
    return 0 if found.verdict == "healthy" else 1


def lines(found: Status, now: float) -> Iterator[str]:
    """Format a status as text: the verdict, its reasons, then a titled line for each relevant topic."""
    yield found.verdict
    yield from (f"  {reason}" for reason in found.reasons)
    for title, text in _matters(found, now):
        yield f"{title:<12}{text}"


def _matters(found: Status, now: float) -> Iterator[tuple[str, str]]:
    if found.health is not None:
        yield "blocks", _copies(found.health, is_short=bool(found.shortage))
    if found.left_bytes:
        until = "time remaining unknown" if found.time_to_go_s is None else f"{lasted(found.time_to_go_s)} to go"
        yield "left", f"{size(found.left_bytes)} to copy or move, {until}"
    lost = found.lost_pins or []
    for pin in lost[:MAX_LOST]:
        yield "lost", f"{pin.cid}  {pin.name or '(no name)'}: {amount(pin.blocks, pin.bytes)}"
    if len(lost) > MAX_LOST:
        yield "lost", f"and {len(lost) - MAX_LOST} more pins; --json lists them"
    yield "replicas", (
        f"{found.replicas} wanted, {found.replicas_possible} possible, write quorum {found.write_quorum}"
    )
    yield "pins", f"{found.pins}, and {found.tombstones} removed"
    if found.scarce_pins:
        yield "low count", (
            f"{found.scarce_pins} of the pins have a replica count below {found.replicas}; run p2pfs-cli raise"
        )
    if found.ledger is not None:
        yield from ledger_lines(found.ledger)
    if found.audit is not None:
        yield "audit", _audit(found.audit, now)
        if found.audit.held_up:
            yield "gc", f"blocked: {found.audit.held_up}"
        for cid in found.audit.unreadable[:MAX_LOST]:
            yield "unreadable", f"{cid}: a branch block below it is unreadable; p2pfs-cli explain {cid}"
    if found.scrub is not None:
        yield "scrub", _scrub(found.scrub)
    if found.is_draining:
        yield "drain", "in progress; p2pfs-cli drain --wait returns when this node can be stopped"
    yield "space", (
        f"{amount(found.blocks, found.stored_bytes)} here, {size(found.free_bytes)} free"
        + ("" if found.is_counted else "; still counting")
    )
    if found.quarantined:
        yield "quarantine", f"corrupt block files: {found.quarantined}"
    yield "members", ", ".join(f"{count} {state}" for state, count in found.members.items())
    yield "node", (
        f"{found.node} {found.id[:12]} at {found.address or 'no address'}, version {found.version}, "
        f"up {lasted(found.uptime_s)}, {size(found.memory_bytes)} of memory, {found.buffers_in_use} buffers in use"
    )


def _copies(figures: Figures, is_short: bool) -> str:
    kinds = [
        f"{amount(blocks, size_bytes)} {what}"
        for blocks, size_bytes, what in (
            (figures.lost_blocks, figures.lost_bytes, "lost"),
            (figures.silent_blocks, figures.silent_bytes, "unreachable"),
            (figures.single_blocks, figures.single_bytes, "with a single replica"),
            (figures.below_blocks, figures.below_bytes, "under-replicated"),
            (figures.missing_blocks, figures.missing_bytes, "to be fetched"),
            (figures.displaced_blocks, figures.displaced_bytes, "displaced from full nodes"),
        ) if blocks
    ]
    live = amount(figures.live_blocks, figures.live_bytes)
    if kinds:
        return f"{live} live: {', '.join(kinds)}"
    return f"{live} live" if is_short else f"{live} live, all fully replicated"


def ledger_lines(view: LedgerView) -> Iterator[tuple[str, str]]:
    """Yield (title, text) for the leader and voters, and for the lag of each node."""
    leader = "no leader" if view.leader is None else f"leader {view.leader}"
    yield "ledger", f"{leader}; voters {', '.join(view.voters)}"
    yield "lag", ", ".join(f"{node.name} {node.lag if node.state == 'ok' else node.state}" for node in view.nodes)


def _audit(state: AuditState, now: float) -> str:
    parts = [f"{state.phase}, {state.done} of {state.total}" if state.is_running else "idle"]
    if state.last_end is None:
        parts.append("no pass has finished yet")
    else:
        took = "" if state.last_s is None else f" and took {lasted(state.last_s)}"
        parts.append(f"the last pass ended {lasted(now - state.last_end)} ago{took}")
    if not state.is_current:
        parts.append("the latest change is not processed yet")
    return "; ".join(parts)


def _scrub(state: ScrubState) -> str:
    oldest = "not every block has been verified yet"
    if state.oldest_s is not None:
        oldest = f"every block verified within {lasted(state.oldest_s)}"
    bad = f", {state.bad_blocks} bad" if state.bad_blocks else ""
    return (
        f"{oldest} (target: {lasted(state.period_s)}); {'running' if state.is_running else 'idle'}, "
        f"{amount(state.blocks, state.bytes)} since the start{bad}"
    )
