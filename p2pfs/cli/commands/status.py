"""Implements `peers`, `status` and `test-alert`, which show the state of the cluster."""

import collections
import time
from collections.abc import Iterable, Iterator

from p2pfs.cli.commands.disk import disk_lines, shown_state
from p2pfs.cli.invocation import Invocation, format_blocks, format_seconds, jsonable, size
lazy from p2pfs.admin.status_verbs import AuditState, Status
lazy from p2pfs.cli.commands.mirror import completeness
lazy from p2pfs.client.parity_text import parity_text, stripes_text
lazy from p2pfs.health.ledger_view import LedgerView
lazy from p2pfs.health.status_summary import digest
lazy from p2pfs.repair.audit.audit_counts import AuditCounts
lazy from p2pfs.repair.verbs import ScrubState

MAX_LOST = 20
"""Maximum number of lost pins in text output. --json lists all."""


def peers(call: Invocation) -> int:
    """Print a table of all members, with `*` marking the node that was queried."""
    titles = ("NAME", "STATE", "ADDRESS", "ZONE", "CAPACITY", "USED", "RTT", "SEEN", "VERSION", "ID", "VOTES")
    now = time.time()
    call.output.table(titles, (
        (jsonable(row), (
            f"{row.name}{'*' if row.self else ''}", row.state, row.address or "-", row.zone or "-",
            "-" if row.capacity is None else f"{row.capacity:g}", size(row.used),
            "-" if row.rtt_ms is None else f"{row.rtt_ms:.1f} ms",
            "-" if row.last_seen is None else f"{max(0, now - row.last_seen):.0f} s ago", row.version, row.id[:12],
            {True: "yes", False: "no", None: "-"}[row.is_voter],
        ))
        for row in call.client.peers()
    ))
    return 0


def status(call: Invocation) -> int:
    """Print the cluster's health. Exits with 0 only if it is healthy."""
    report = call.client.status()
    lines = [*status_lines(report, time.time())] if call.options["--verbose"] else [*summary_lines(report)]
    lines += _worker_lines(report) if call.options["--workers"] else ()
    call.output.result(jsonable(report), "\n".join(lines))
    return 0 if report.verdict == "healthy" else 1


def send_test_alert(call: Invocation) -> int:
    """Send the current health to the node's targets for alerts. Exits with 0 only if all accept it."""
    results = call.client.test_alert()
    for target, error in results.items():
        call.output.result({"target": target, "error": error}, f"{target}: {f'failed: {error}' if error else 'sent'}")
    return int(any(results.values()))


def summary_lines(report: Status) -> Iterator[str]:
    """Format what a person needs: the verdict, each cause with its remedy, and a few titled lines."""
    yield report.verdict
    yield from (f"  {line}" for line in digest(jsonable(report)).lines())
    yield from _titled([*_main_topics(report), *_mirror_topics(report)])


def status_lines(report: Status, now: float) -> Iterator[str]:
    """Format a status in full: the verdict, all reasons, then a titled line for each relevant topic."""
    yield report.verdict
    yield from (f"  {reason}" for reason in report.reasons)
    yield from _titled([*_topics(report, now), *_mirror_topics(report)])


def _titled(topics: Iterable[tuple[str, str]]) -> Iterator[str]:
    return (f"{title:<12}{text}" for title, text in topics)


def _main_topics(report: Status) -> Iterator[tuple[str, str]]:
    disks = report.disks or []
    if not any(it.is_unreadable for it in disks):
        yield from _lost_topics(report)
    elif report.lost_pins:
        yield "unreadable", "`p2pfs-cli status --verbose` lists the files"
    if not disks or not all(it.is_unreadable for it in disks):
        yield from _work_topics(report)
    if sum(report.members.values()) > 1:
        yield "nodes", ", ".join(f"{count} {state}" for state, count in report.members.items())
    if disks:
        states = collections.Counter(map(shown_state, disks)).most_common()
        yield "disks", ", ".join(f"{count} {state}" for state, count in states)
    counting = "" if report.is_counted else "; still counting"
    yield "space", f"{size(report.stored_bytes)} used and {size(report.free_bytes)} free on {report.node}{counting}"
    if report.scrub is not None:
        bad = f"; {report.scrub.bad_blocks} bad" if report.scrub.bad_blocks else ""
        yield "scrub", f"{_verified_text(report.scrub)}{bad}"


def _work_topics(report: Status) -> Iterator[tuple[str, str]]:
    if report.left_bytes:
        eta = (
            "time remaining unknown" if report.time_to_go_s is None else f"{format_seconds(report.time_to_go_s)} to go"
        )
        yield "left", f"{size(report.left_bytes)} to copy or move, {eta}"
    if report.is_draining:
        yield "drain", "in progress; p2pfs-cli drain --wait returns when this node can be stopped"


def _lost_topics(report: Status) -> Iterator[tuple[str, str]]:
    lost = report.lost_pins or []
    for pin in lost[:MAX_LOST]:
        yield "lost", f"{pin.cid}  {pin.name or '(no name)'}: {format_blocks(pin.blocks, pin.bytes)}"
    if len(lost) > MAX_LOST:
        yield "lost", f"and {len(lost) - MAX_LOST} more pins; --json lists them"


def _mirror_topics(report: Status) -> Iterator[tuple[str, str]]:
    if report.mirrors or report.mirrored_by:
        for it in report.mirrors or ():
            yield "mirror", f"{it.name}: {completeness(it.complete) if it.state == 'following' else it.state}"
        for other in report.mirrored_by or ():
            facts = [
                *([f"only {', '.join(other.only)}"] if other.only else []),
                *([other.condition] if other.condition and other.condition != "complete" else []),
                *([completeness(other.complete or None)] if other.condition not in ("promoted", "removed") else []),
            ]
            yield "mirrored", f"by {other.name}: {'; '.join(facts)}"


def _worker_lines(report: Status) -> Iterator[str]:
    for it in report.workers or ():
        failures = f"errors: {it.errors}, the last: {it.last_error}" if it.errors else ""
        yield f"worker      {it.name}: {'; '.join(filter(None, (it.state, it.progress, failures)))}"


def _topics(report: Status, now: float) -> Iterator[tuple[str, str]]:
    if report.health is not None:
        # These numbers count nodes, so they do not show blocks that are on too few disks of one node.
        has_disk_problem = bool(report.disks and report.problems)
        summary = _replication_summary(report.health, may_be_short=bool(report.shortage) or has_disk_problem)
        yield "blocks", f"outside stripes, {summary}" if report.stripes and report.stripes.stripes else summary
    yield from _parity_topics(report)
    yield from _work_topics(report)
    yield from _lost_topics(report)
    yield "replicas", (
        f"{report.replicas} wanted, {report.replicas_possible} possible, write quorum {report.write_quorum}"
        + ("" if report.parity is None else "; for content stored without parity")
    )
    yield "pins", f"{report.pins}, and {report.tombstones} removed"
    if report.scarce_pins:
        yield "low count", (
            f"{report.scarce_pins} of the pins have a replica count below {report.replicas}; run p2pfs-cli raise"
        )
    if report.ledger is not None:
        yield from ledger_lines(report.ledger)
    if report.audit is not None:
        yield "audit", _audit_summary(report.audit, now)
        if report.audit.held_up:
            yield "gc", f"blocked: {report.audit.held_up}"
        for cid in report.audit.unreadable[:MAX_LOST]:
            yield "unreadable", f"{cid}: a branch block below it is unreadable; p2pfs-cli explain {cid}"
    if report.scrub is not None:
        yield "scrub", _scrub_summary(report.scrub)
    yield "space", (
        f"{format_blocks(report.blocks, report.stored_bytes)} here, {size(report.free_bytes)} free"
        + ("" if report.is_counted else "; still counting")
    )
    yield from disk_lines(report.disks or [], report.id)
    if report.quarantined:
        yield "quarantine", f"damaged or replaced files: {report.quarantined}"
    yield "members", ", ".join(f"{count} {state}" for state, count in report.members.items())
    if report.away is not None:
        yield "away", f"{', '.join(report.away.members)}; meanwhile the blocks survive {report.away.survives.text}"
    yield (
        "node",
        (
            f"{report.node} {report.id[:12]} at {report.address or 'no address'}, version {report.version}, "
            f"up {format_seconds(report.uptime_s)}, {size(report.memory_bytes)} of memory, {report.buffers_in_use} "
            "buffers in use"
        ),
    )


def _parity_topics(report: Status) -> Iterator[tuple[str, str]]:
    if stripes := stripes_text(report.stripes):
        yield "stripes", stripes
    if report.temporary_bytes:
        yield "temporary", f"{size(report.temporary_bytes)} of copies, until no running store can rely on them"
    if report.parity is not None:
        yield "parity", parity_text(report.parity)
    yield from (("note", f"{it.what}; {it.do}") for it in report.parity_notes or [] if not it.is_wrong)


def _replication_summary(counts: AuditCounts, may_be_short: bool) -> str:
    kinds = [
        f"{format_blocks(blocks, size_bytes)} {label}"
        for blocks, size_bytes, label in (
            (counts.lost_blocks, counts.lost_bytes, "lost"),
            (counts.silent_blocks, counts.silent_bytes, "unreachable"),
            (counts.single_blocks, counts.single_bytes, "with a single replica"),
            (counts.below_blocks, counts.below_bytes, "under-replicated"),
            (counts.missing_blocks, counts.missing_bytes, "to be fetched"),
            (counts.displaced_blocks, counts.displaced_bytes, "displaced from full nodes"),
        ) if blocks
    ]
    live = format_blocks(counts.live_blocks, counts.live_bytes)
    if kinds:
        return f"{live} live: {', '.join(kinds)}"
    return f"{live} live" if may_be_short else f"{live} live, all fully replicated"


def ledger_lines(view: LedgerView) -> Iterator[tuple[str, str]]:
    """Yield (title, text) for the leader and voters, and for the lag of each node."""
    leader = "no leader" if view.leader is None else f"leader {view.leader}"
    yield "ledger", f"{leader}; voters {', '.join(view.voters)}"
    yield "lag", ", ".join(f"{node.name} {node.lag if node.state == 'ok' else node.state}" for node in view.nodes)


def _audit_summary(state: AuditState, now: float) -> str:
    parts = [f"{state.phase}, {state.done} of {state.total}" if state.is_running else "idle"]
    if state.last_end is None:
        parts.append("no pass has finished yet")
    else:
        took = "" if state.last_s is None else f" and took {format_seconds(state.last_s)}"
        parts.append(f"the last pass ended {format_seconds(now - state.last_end)} ago{took}")
    if not state.is_current:
        parts.append("the latest change is not processed yet")
    return "; ".join(parts)


def _verified_text(state: ScrubState) -> str:
    if state.oldest_s is None:
        return "not every block has been verified yet"
    return f"every block verified within {format_seconds(state.oldest_s)}"


def _scrub_summary(state: ScrubState) -> str:
    bad = f", {state.bad_blocks} bad" if state.bad_blocks else ""
    return (
        f"{_verified_text(state)} (target: {format_seconds(state.period_s)}); "
        f"{'running' if state.is_running else 'idle'}, {format_blocks(state.blocks, state.bytes)} since the start{bad}"
    )
