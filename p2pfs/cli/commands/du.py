"""Implements `du`."""

import time

from p2pfs.cli.commands.ls import date
from p2pfs.cli.invocation import Invocation, jsonable, plural, size
from p2pfs.cli.output import ProgressStep
from p2pfs.du.verbs import Space

OLD_S = 60


def du(call: Invocation) -> int:
    """Print the largest entries of a folder, and then its total."""
    with call.output.steps(_step) as show:
        usage = call.client.du(call.options["PREFIX"] or "", fresh=call.options["--fresh"], progress=show)

    def row(it: Space) -> tuple[dict[str, object], list[str]]:
        fields = jsonable(it) | {"is_total": it is usage.total, "counted": usage.counted}
        return fields, [*map(size, it[1:]), "total" if it is usage.total and usage.entries else it.name]

    call.output.table(("SIZE", "SPACE", "FREES", "NAME"), map(row, (*usage.entries, usage.total)))
    if usage.omitted:
        call.output.finding(f"the total includes {usage.omitted} more, which take less space")
    if usage.counted < time.time() - OLD_S:
        call.output.finding(f"these figures are from {date(usage.counted)}; --fresh waits for new ones")
    if usage.unreadable:
        call.output.finding(
            f"{plural(usage.unreadable, 'version')} could not be read, so SPACE may be too low and FREES too high"
        )
    return 0


def _step(share: float) -> ProgressStep:
    return ProgressStep("counting", round(100 * share), 100, "")
