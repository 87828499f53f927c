"""Implements `convert`, which changes stored content between replicas and parity."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.cli.output import ProgressStep
from p2pfs.units import format_size

if TYPE_CHECKING:
    from p2pfs.client.reports import ConvertStep


def convert(call: Invocation) -> int:
    """Start a conversion. With --wait, return once it has ended."""
    peak_bytes, last_reason = 0, ""

    def draw(step: ConvertStep) -> ProgressStep:
        nonlocal peak_bytes, last_reason
        peak_bytes = max(peak_bytes, step.pending_bytes)
        if step.waits_for not in ("", last_reason):
            last_reason = step.waits_for
            call.output.remark(f"waiting: {last_reason}")
        return ProgressStep("convert", peak_bytes - step.pending_bytes, peak_bytes)

    with call.output.steps(draw) as progress:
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
