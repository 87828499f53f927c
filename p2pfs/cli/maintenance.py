"""Implements the maintenance commands, which trigger a node's background work and report the result."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfs.cli.context import Call, amount, counted, lasted, plain
from p2pfs.cli.output import Step

if TYPE_CHECKING:
    from p2pfs.client.reports import Audited, AuditStep, DrainStep, ScrubStep

MAX_NAMED = 20
"""Maximum number of pins in text output. --json lists more."""
HOW_FAR = "p2pfs-cli status shows its progress"


def audit(call: Call) -> int:
    """Audit and repair now. With --wait, exits with 1 if anything is still missing or unreadable."""
    with call.output.steps(audit_steps()) as progress:
        audited = call.client.audit(wait=call.options["--wait"], progress=progress)
    if not audited.is_done:
        call.output.result(plain(audited), f"the audit has begun; {HOW_FAR}")
        return 0
    call.output.result(plain(audited), _audited(audited))
    for cid in audited.unreadable:
        call.output.finding(f"{cid}: a branch block below it is unreadable; p2pfs-cli explain {cid}")
    if audited.missing_blocks:
        call.output.finding(
            f"{amount(audited.missing_blocks, audited.missing_bytes)} that belong here could not be fetched; "
            "p2pfs-cli status says why"
        )
    return 1 if audited.missing_blocks or audited.unreadable else 0


def _audited(audited: Audited) -> str:
    lines = [
        f"compared {counted(audited.pins, 'pin')}, {amount(audited.blocks, audited.bytes)}, "
        f"in {lasted(audited.seconds)}",
        f"fetched {amount(audited.fetched_blocks, audited.fetched_bytes)}, "
        f"released {amount(audited.given_up_blocks, audited.given_up_bytes)}, "
        f"collected {amount(audited.collected_blocks, audited.collected_bytes)}; "
        f"{amount(audited.missing_blocks, audited.missing_bytes)} missing",
    ]
    if audited.held_up:
        lines.append(f"garbage collection is blocked: {audited.held_up}")
    return "\n".join(lines)


def audit_steps() -> Callable[[AuditStep], Step]:
    """Return a function that converts the progress reports of one audit to progress bar steps."""
    fetched_before: int | None = None

    def step_of(step: AuditStep) -> Step:
        nonlocal fetched_before
        # The node's counter is cumulative since it started.
        if fetched_before is None:
            fetched_before = step.fetched_bytes
        fetched_bytes = step.fetched_bytes - fetched_before
        if step.phase == "repair":
            return Step(step.phase, fetched_bytes, fetched_bytes + step.left_bytes)
        return Step(step.phase, step.done, step.total, unit="")

    return step_of


def scrub(call: Call) -> int:
    """Verify all blocks now. With --wait, exits with 1 if a corrupt block could not be repaired."""
    with call.output.steps(_scrub_step) as progress:
        scrubbed = call.client.scrub(wait=call.options["--wait"], progress=progress)
    if not scrubbed.is_done:
        call.output.result(plain(scrubbed), f"the scrub has begun; {HOW_FAR}")
        return 0
    call.output.result(
        plain(scrubbed),
        f"verified {amount(scrubbed.blocks, scrubbed.bytes)} in {lasted(scrubbed.seconds)}: {scrubbed.bad_blocks} bad, "
        f"{scrubbed.healed_blocks} of them healed",
    )
    unhealed = scrubbed.bad_blocks - scrubbed.healed_blocks
    if unhealed > 0:
        call.output.finding(f"{unhealed} of {scrubbed.bad_blocks} bad not healed; p2pfs-cli status says what is lost")
    return 1 if unhealed > 0 else 0


def _scrub_step(step: ScrubStep) -> Step:
    # The total size is not known in advance, so extrapolate: shards are about equally large.
    return Step("scrub", step.bytes, step.bytes * step.total // step.done if step.done else None)


def gc(call: Call) -> int:
    """Collect garbage now. Exits with 1 if collection is blocked, except in a dry run."""
    dry_run = call.options["--dry-run"]
    with call.output.steps(audit_steps()) as progress:
        collected = call.client.gc(dry_run=dry_run, progress=progress)
    call.output.result(
        plain(collected),
        f"{'would collect' if dry_run else 'collected'} "
        f"{amount(collected.collected_blocks, collected.collected_bytes)}; "
        f"{amount(collected.waiting_blocks, collected.waiting_bytes)} unreferenced and "
        f"waiting{'' if collected.held_up else ' for gc_grace to pass'}",
    )
    if collected.held_up:
        call.output.finding(f"garbage collection is blocked: {collected.held_up}")
    return 1 if collected.held_up and not dry_run else 0


def raise_copies(call: Call) -> int:
    """Raise the replica count of pins that were stored with a lower one."""
    ref = call.ref if call.options["REF"] else None
    with call.output.steps(audit_steps()) as progress:
        raised = call.client.raise_copies(ref, replicas=call.count("--replicas"), progress=progress)
    copies = f"{raised.replicas} {'replica' if raised.replicas == 1 else 'replicas'}"
    done = f"{counted(raised.pins, 'pin')} raised to {copies}; {HOW_FAR}"
    call.output.result(plain(raised), done if raised.pins else f"no pin is set to fewer than {copies}")
    return 0


def can_stop(call: Call) -> int:
    """Exit with 0 if the cluster can do without this node."""
    with call.output.steps(audit_steps()) as progress:
        found = call.client.can_stop(progress=progress)
    text = "this node can be switched off" if found.can_stop else "this node is needed"
    call.output.result(plain(found), "\n".join([text, *(f"  {remark}" for remark in found.remarks)]))
    for reason in found.reasons:
        call.output.finding(reason)
    for pin in found.pins[:MAX_NAMED]:
        call.output.finding(f"only here: {amount(pin.blocks, pin.bytes)} of {pin.cid}  {pin.name or '(no name)'}")
    return 0 if found.can_stop else 1


def drain(call: Call) -> int:
    """Start or cancel a drain. With --wait, exits with 0 only once this node can be stopped."""
    most, told = 0, ""

    def draw(step: DrainStep) -> Step:
        nonlocal most, told
        most = max(most, step.left_bytes)
        if step.waits_for != told:
            told = step.waits_for
            call.output.remark(f"waiting for {told}")
        return Step("drain", most - step.left_bytes, most)

    wait = call.options["--wait"]
    with call.output.steps(draw) as progress:
        drained = call.client.drain(wait=wait, cancel=call.options["--cancel"], progress=progress)
    left = amount(drained.left_blocks, drained.left_bytes)
    is_over = drained.is_draining and drained.is_drained
    if is_over:
        text = "drained: all data is on the other nodes; this node can be stopped"
    elif drained.is_draining:
        waits_for = f", waiting for {drained.waits_for}" if drained.waits_for else ""
        text = f"draining: {left} left{waits_for}; p2pfs-cli drain --wait waits, p2pfs-cli drain --cancel cancels"
    else:
        text = "not draining: this node keeps its shards"
    call.output.result(plain(drained), text)
    return 1 if wait and not is_over else 0
