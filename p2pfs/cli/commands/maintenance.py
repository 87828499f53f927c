"""Implements the maintenance commands, which trigger a node's background work and report the result."""

from collections.abc import Callable

from p2pfs.cli.invocation import Invocation, format_blocks, format_seconds, jsonable, plural
from p2pfs.cli.output import ProgressStep
from p2pfs.units import format_size
lazy from p2pfs.admin.verbs import Audited
lazy from p2pfs.repair.verbs import AuditStep, ScrubStep

MAX_LISTED_PINS = 20
"""Maximum number of pins in text output. --json lists more."""
STATUS_HINT = "p2pfs-cli status --verbose shows its progress"


def audit(call: Invocation) -> int:
    """Audit and repair now. With --wait, exits with 1 if anything is still missing or unreadable."""
    with call.output.steps(audit_steps()) as progress:
        audited = call.client.audit(wait=call.options["--wait"], progress=progress)
    if not audited.is_done:
        call.output.result(jsonable(audited), f"the audit has begun; {STATUS_HINT}")
        return 0
    call.output.result(jsonable(audited), _audit_summary(audited))
    for cid in audited.unreadable:
        call.output.finding(f"{cid}: a branch block below it is unreadable; p2pfs-cli explain {cid}")
    if audited.missing_blocks:
        call.output.finding(
            f"{format_blocks(audited.missing_blocks, audited.missing_bytes)} that belong here could not be fetched; "
            "p2pfs-cli status says why"
        )
    return 1 if audited.missing_blocks or audited.unreadable else 0


def _audit_summary(audited: Audited) -> str:
    lines = [
        f"compared {plural(audited.pins, 'pin')}, {format_blocks(audited.blocks, audited.bytes)}, "
        f"in {format_seconds(audited.seconds)}",
        f"fetched {format_blocks(audited.fetched_blocks, audited.fetched_bytes)}, "
        f"released {format_blocks(audited.given_up_blocks, audited.given_up_bytes)}, "
        f"collected {format_blocks(audited.collected_blocks, audited.collected_bytes)}; "
        f"{format_blocks(audited.missing_blocks, audited.missing_bytes)} missing",
    ]
    if audited.held_up:
        lines.append(f"garbage collection is blocked: {audited.held_up}")
    return "\n".join(lines)


def audit_steps() -> Callable[[AuditStep], ProgressStep]:
    """Return a function that converts the progress reports of one audit to progress bar steps."""
    fetched_before: int | None = None

    def to_step(step: AuditStep) -> ProgressStep:
        nonlocal fetched_before
        # The node's counter is cumulative since it started.
        if fetched_before is None:
            fetched_before = step.fetched_bytes
        fetched_bytes = step.fetched_bytes - fetched_before
        if step.phase == "repair":
            return ProgressStep(step.phase, fetched_bytes, fetched_bytes + step.left_bytes)
        return ProgressStep(step.phase, step.done, step.total, unit="")

    return to_step


def scrub(call: Invocation) -> int:
    """Verify all blocks now. With --wait, exits with 1 if a corrupt block could not be repaired."""
    with call.output.steps(_scrub_step) as progress:
        scrubbed = call.client.scrub(wait=call.options["--wait"], progress=progress)
    if not scrubbed.is_done:
        call.output.result(jsonable(scrubbed), f"the scrub has begun; {STATUS_HINT}")
        return 0
    call.output.result(
        jsonable(scrubbed),
        f"verified {format_blocks(scrubbed.blocks, scrubbed.bytes)} in {format_seconds(scrubbed.seconds)}: "
        f"{scrubbed.bad_blocks} bad, "
        f"{scrubbed.healed_blocks} of them healed",
    )
    unhealed = scrubbed.bad_blocks - scrubbed.healed_blocks
    if unhealed > 0:
        call.output.finding(f"{unhealed} of {scrubbed.bad_blocks} bad not healed; p2pfs-cli status says what is lost")
    return 1 if unhealed > 0 else 0


def _scrub_step(step: ScrubStep) -> ProgressStep:
    # The total size is not known in advance, so extrapolate: shards are about equally large.
    return ProgressStep("scrub", step.bytes, step.bytes * step.total // step.done if step.done else None)


def gc(call: Invocation) -> int:
    """Collect garbage now. Exits with 1 if collection is blocked, except in a dry run."""
    dry_run, empty_trash = call.options["--dry-run"], call.options["--empty-trash"]
    with call.output.steps(audit_steps()) as progress:
        collected = call.client.gc(dry_run=dry_run, progress=progress, empty_trash=empty_trash)
    cause = "" if collected.held_up else " for running writes" if empty_trash else " for gc_grace to pass"
    call.output.result(
        jsonable(collected),
        f"{'would collect' if dry_run else 'collected'} "
        f"{format_blocks(collected.collected_blocks, collected.collected_bytes)}; "
        f"{format_blocks(collected.waiting_blocks, collected.waiting_bytes)} unreferenced and waiting{cause}",
    )
    if collected.held_up:
        call.output.finding(f"garbage collection is blocked: {collected.held_up}")
    return 1 if collected.held_up and not dry_run else 0


def raise_copies(call: Invocation) -> int:
    """Raise the replica count of pins that were stored with a lower one."""
    ref = call.ref if call.options["REF"] else None
    with call.output.steps(audit_steps()) as progress:
        raised = call.client.raise_copies(ref, replicas=call.count("--replicas"), progress=progress)
    replicas_text = plural(raised.replicas, "replica")
    done = f"{plural(raised.pins, 'pin')} raised to {replicas_text}; {STATUS_HINT}"
    call.output.result(jsonable(raised), done if raised.pins else f"no pin is set to fewer than {replicas_text}")
    return 0


def can_stop(call: Invocation) -> int:
    """Exit with 0 if the cluster can do without this node."""
    with call.output.steps(audit_steps()) as progress:
        result = call.client.can_stop(progress=progress)
    text = "this node can be switched off" if result.can_stop else "this node is needed"
    call.output.result(jsonable(result), "\n".join([text, *(f"  {remark}" for remark in result.remarks)]))
    for reason in result.reasons:
        call.output.finding(reason)
    for pin in result.pins[:MAX_LISTED_PINS]:
        call.output.finding(
            f"only here: {format_blocks(pin.blocks, pin.bytes)} of {pin.cid}  {pin.name or '(no name)'}"
        )
    return 0 if result.can_stop else 1


def drain(call: Invocation) -> int:
    """Start or cancel a drain. With --wait, exits with 0 only once this node can be stopped."""
    wait = call.options["--wait"]
    with call.output.countdown("drain", "waiting for", lambda step: (step.left_bytes, step.waits_for)) as progress:
        drained = call.client.drain(wait=wait, cancel=call.options["--cancel"], progress=progress)
    left = format_blocks(drained.left_blocks, drained.left_bytes)
    is_done = drained.is_draining and drained.is_drained
    if is_done:
        text = "drained: all data is on the other nodes; this node can be stopped"
    elif drained.is_draining:
        waits_for = f", waiting for {drained.waits_for}" if drained.waits_for else ""
        text = f"draining: {left} left{waits_for}; p2pfs-cli drain --wait waits, p2pfs-cli drain --cancel cancels"
    else:
        text = "not draining: this node keeps its shards"
    call.output.result(jsonable(drained), text)
    return 1 if wait and not is_done else 0


def convert(call: Invocation) -> int:
    """Start a conversion. With --wait, return once it has ended."""
    with call.output.countdown("convert", "waiting:", lambda step: (step.pending_bytes, step.waits_for)) as progress:
        converted = call.client.convert(
            call.refs or None, parity=call.options["--parity"], replicas=call.count("--replicas"),
            wait=call.options["--wait"], progress=progress,
        )
    text = f"{plural(converted.changed, 'version')} set to {converted.policy}"
    if converted.pending:
        text += (
            f"; {converted.pending} with {format_size(converted.pending_bytes)} still to convert; p2pfs-cli status "
            "shows the progress"
        )
    call.output.result(jsonable(converted), text)
    return 0
