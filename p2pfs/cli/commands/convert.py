"""Implements `convert`, which changes stored content between replicas and parity."""

from __future__ import annotations

from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.units import format_size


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
