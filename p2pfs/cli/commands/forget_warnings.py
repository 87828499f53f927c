"""Warns of the data that `forget` and `disk forget` would lose, before they act."""

from collections.abc import Callable

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable
lazy from p2pfs.admin.verbs import Impact

_REPORTED_BY_THE_COMMAND = (errors.NotFound, errors.UsageError, errors.Refused, errors.Forbidden, errors.Unreachable)


def dry_run(call: Invocation, impact: Impact) -> int:
    """Print the warnings as the result."""
    _print(call, impact)
    call.output.result(jsonable(impact), "nothing was changed" if impact.warnings else "no loss is to be expected")
    return 0


def warn(call: Invocation, ask: Callable[[], Impact]) -> dict[str, object]:
    """Print the warnings, and return their fields for --json. A node that cannot tell does not stop the command."""
    try:
        impact = ask()
    except (errors.Unready, errors.Corrupt, errors.NoSpace, errors.Busy) as error:
        call.output.finding(f"warning: what this may lose cannot be determined: {error}")
        return {}
    except _REPORTED_BY_THE_COMMAND:
        return {}
    _print(call, impact)
    return dict(jsonable(impact))


def _print(call: Invocation, impact: Impact) -> None:
    for warning in impact.warnings:
        call.output.finding(f"warning: {warning}")
    print_files(call, impact)


def print_files(call: Invocation, impact: Impact) -> None:
    """Name the files that cannot be read without a disk."""
    for file in impact.files:
        call.output.finding(f"unreadable: {file.cid}  {file.name or '(no name)'}")
    if more := impact.file_count - len(impact.files):
        call.output.finding(f"unreadable: {more:,} more")
