"""Implements `find`, and `ls --versions` for a path inside a stored directory."""

import sys
from collections.abc import Iterable

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, local_minute, number, size, utc_date
lazy from p2pfs.pins.search.verbs import Match, PathChange


def find(call: Invocation) -> int:
    """Print the path of each match, and with --versions also its date, size and REF."""
    pattern, all_versions = call.options["GLOB"], call.options["--versions"]
    within = call.ref if call.options["REF"] else ""
    is_terminal, has_match = sys.stdout.isatty(), False
    for match in call.client.find(pattern, within, all_versions=all_versions):
        has_match = True
        line = _version_line(match, is_terminal) if all_versions else _path_of(match)
        call.output.rows([(jsonable(match), line)])
    if not has_match:
        hint = "" if all_versions else "; --versions also searches earlier versions"
        raise errors.NotFound(f"nothing matches {pattern[:200]!r}{hint}")
    return 0


def _path_of(match: Match) -> str:
    return f"{match.path}/" if match.type in ("directory", "folder") else match.path


def _version_line(match: Match, is_terminal: bool) -> str:
    state = "current" if match.is_current else "older"
    if is_terminal:
        ref = "" if match.is_current else f"  {match.ref}"  # the path itself gets a current one
        return f"{local_minute(match.created):<16}  {size(match.size):>8}  {state:<7}  {_path_of(match)}{ref}"
    return f"{utc_date(match.created):<20}  {number(match.size):>14}  {state:<7}  {_path_of(match)}  {match.ref}"


def print_changes(call: Invocation, changes: Iterable[PathChange]) -> int:
    """Print a line for each change, which ends with the REF that gets that state."""
    def line(change: PathChange) -> str:
        if is_terminal:
            return f"{local_minute(change.created)}  {change.change:<7}  {size(change.size):>8}  {change.ref or '-'}"
        return f"{utc_date(change.created)}  {change.change:<7}  {number(change.size):>14}  {change.ref or '-'}"

    is_terminal = sys.stdout.isatty()
    call.output.rows((jsonable(change), line(change)) for change in changes)
    return 0
