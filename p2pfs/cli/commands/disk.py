"""Implements `disk ls`, `disk drain`, `disk forget`, `disk accept`, `disk recover` and `disk upgrade`."""

import collections
import sys
import time
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.cli.commands import forget_warnings
from p2pfs.cli.invocation import Invocation, format_blocks, jsonable, plural, size
from p2pfs.cli.output import ProgressStep
lazy from p2pfs.admin.verbs import DiskChange, DiskRecovery
lazy from p2pfs.cli.commands.disk_changes import add, replace
lazy from p2pfs.disk_health.problems import device_groups, shared_device_text
lazy from p2pfs.disk_health.verbs import DiskReport

HARDWARE_COLUMNS = ("errors", "smart", "device", "model", "serial")
MAX_IMPACT_S = 10.0
"""How long `forget` looks for the files that it gives up. The repair onto a new disk waits meanwhile."""


def disk(call: Invocation) -> int:
    """Run a `disk` subcommand."""
    if call.options["add"] or call.options["replace"]:
        return add(call) if call.options["add"] else replace(call)
    if call.options["drain"]:
        return _drain(call)
    if call.options["recover"]:
        return _recover(call)
    if call.options["forget"]:
        return _forget(call)
    if call.options["accept"]:
        return _accept(call)
    if call.options["upgrade"]:
        return _upgrade(call)
    return _list(call)


def _list(call: Invocation) -> int:
    """A column about the hardware is left out if it would be empty, since the table is wide."""
    def cells(it: DiskReport) -> list[str]:
        return [
            it.node, it.id or "-", it.path or "-", shown_state(it), size(it.size or None), *disk_space(it),
            str(it.blocks) if _is_counted(it) else "-",
            *("-" if (value := getattr(it, name)) is None else str(value) for name in known),
            it.reason or it.failing or "",
        ]

    disks = call.client.disks()
    known = [name for name in HARDWARE_COLUMNS if any(getattr(it, name) is not None for it in disks)]
    titles = ("NODE", "ID", "PATH", "STATE", "SIZE", "USED", "FREE", "BLOCKS", *map(str.upper, known), "REASON")
    call.output.table(titles, ((jsonable(it), cells(it)) for it in disks))
    sys.stdout.flush()
    for warning in () if call.output.is_json else _hardware_warnings(disks):
        call.output.finding(f"warning: {warning}")
    return 0


def shown_state(report: DiskReport) -> str:
    """Return a disk's state for people. In JSON, one that is failing keeps the state that programs know."""
    return "failing" if report.failing and report.is_working else report.state


def _hardware_warnings(disks: Sequence[DiskReport]) -> Iterator[str]:
    yield from (f"SMART of {it.title}: {it.smart_reason}" for it in disks if it.smart_reason)
    for group in device_groups(disks):
        yield f"{shared_device_text(group)}; `p2pfs-cli disk replace` moves one to another disk"


def _upgrade(call: Invocation) -> int:
    """Exits with 1 if a member keeps the older format."""
    result = call.client.upgrade_disks()
    call.output.result(jsonable(result), f"upgraded {', '.join(result.upgraded)}; small blocks now move into packs")
    for name, reason in result.failed.items():
        call.output.finding(f"{name} is not upgraded: {reason}. Run this again later")
    return int(bool(result.failed))


def _accept(call: Invocation) -> int:
    change = call.client.accept_disk(call.options["DISK"])
    call.output.result(jsonable(change), f"accepted {change.path}; it is reported again if it gives a new reason")
    return 0


def _forget(call: Invocation) -> int:
    def check_time(_: object) -> None:
        if time.monotonic() > end and not call.options["--json"]:  # a program expects the files
            raise errors.Unready(
                "the search takes too long. Do not erase the disk until `status` is healthy; if that lists lost files, "
                "`p2pfs-cli disk drain --cancel` takes the disk back"
            )

    name, end = call.options["DISK"], time.monotonic() + MAX_IMPACT_S
    if call.options["--dry-run"]:
        return forget_warnings.dry_run(call, call.client.forget_disk_impact(name))
    impact = forget_warnings.warn(call, lambda: call.client.forget_disk_impact(name, progress=check_time))
    change = call.client.forget_disk(name)
    call.output.result(jsonable(change) | impact, f"forgot the disk {change.id}; {_next_steps(change)}")
    return 0


def _next_steps(change: DiskChange) -> str:
    return (
        f"mount a new one and run `sudo p2pfs-cli disk replace {change.id} NEW`, or remove {change.path} from "
        "[storage] disks and reload the node"
    )


def _recover(call: Invocation) -> int:
    """Read another node's disks. Exits with 1 if a needed block is damaged there, or may have been left out."""
    def draw(step: DiskRecovery) -> ProgressStep:
        return ProgressStep("recover", step.bytes, None)

    with call.output.steps(draw) as progress:
        result = call.client.recover_disks(call.options["PATH"], progress=progress)
    call.output.result(jsonable(result), f"recovered {format_blocks(result.blocks, result.bytes)} that no member had")
    if result.damaged:
        call.output.finding(f"damaged on these disks, and on no member: {plural(result.damaged, 'block')}")
    if result.missing:
        call.output.finding(
            f"neither on these disks nor on a member: {plural(result.missing, 'block')}; if there are more disks, run "
            "the command again with all of them. `p2pfs-cli status` says whether parity makes up for it"
        )
    if result.incomplete:
        call.output.finding(f"not all files were checked: {result.incomplete}. Keep the disks, and run this again")
    elif not result.checked:
        call.output.finding("this cluster has no files; `p2pfs-node restore` brings back the node that had these disks")
    return int(bool(result.damaged or result.incomplete))


def _is_counted(report: DiskReport) -> bool:
    return bool(report.id) and not report.is_unreadable


def disk_space(report: DiskReport) -> tuple[str, str]:
    """Format the used and the free space of a disk, or `-` if they are not known now."""
    return (size(report.used_bytes), size(report.free_bytes)) if _is_counted(report) else ("-", "-")


def disk_lines(disks: Sequence[DiskReport], node_id: str) -> Iterator[tuple[str, str]]:
    """Yield (title, text) for `status`: each disk of this node, and the states of the other nodes' disks."""
    for it in disks:
        if it.node_id == node_id:
            space = f", {format_blocks(it.blocks, it.used_bytes)}, {size(it.free_bytes)} free"
            yield "disk", f"{it.path} {shown_state(it)}{space if _is_counted(it) else ''}"
    if others := collections.Counter(shown_state(it) for it in disks if it.node_id != node_id):
        states = ", ".join(f"{count} {state}" for state, count in others.most_common())
        yield "other disks", f"{states}; p2pfs-cli disk ls lists them"


def _drain(call: Invocation) -> int:
    """Start or cancel the drain of a disk. With --wait, exits with 0 only once the disk can be removed."""
    wait = call.options["--wait"]
    with call.output.countdown("drain", "waiting for", lambda step: (step.left_bytes, step.waits_for)) as progress:
        change = call.client.drain_disk(
            call.options["DISK"], wait=wait, cancel=call.options["--cancel"], progress=progress
        )
    if change.mode == "drained":
        text = f"drained: {change.path} holds no blocks; {_next_steps(change)}"
    elif change.mode != "draining":
        text = f"not draining: {change.path} is {change.mode}"
    elif change.waits_for:
        text = f"draining {change.path}, waiting for {change.waits_for}; p2pfs-cli status says what to do"
    else:
        left = format_blocks(change.left_blocks, change.left_bytes)
        text = f"draining {change.path}: {left} left; --wait waits, --cancel cancels"
    call.output.result(jsonable(change), text)
    return 1 if wait and change.mode != "drained" else 0
