"""Implements `diff`, which lists the differences between two versions, or a version and a local path."""

from __future__ import annotations

import collections
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from p2pfs.cli.invocation import Invocation, jsonable

if TYPE_CHECKING:
    from p2pfs.core.ipld.tree_change import Change


def diff(call: Invocation) -> int:
    """Print one line for each difference. Like diff(1), return 1 if there is any."""
    old, new = _sides(call)
    changes = call.client.diff(old, new, exclude=call.options["--exclude"], exclude_from=call.options["--exclude-from"])
    counts: collections.Counter[str] = collections.Counter()

    def rows() -> Iterator[tuple[dict[str, object], str]]:
        for change in changes:
            counts[change.change] += 1
            yield jsonable(change), change_line(change)

    call.output.rows(rows())
    call.output.remark(", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "no differences")
    return 1 if counts else 0


def change_line(change: Change, word: str | None = None) -> str:
    """Format a change as `WORD  PATH`, with a slash after a directory."""
    return f"{word or change.change:<10}  {change.path}{'/' * (change.type == 'directory')}"


def _sides(call: Invocation) -> list[str]:
    """Return the two arguments, with `./` before one that is a local path and no REF."""
    from p2pfs.client.api.diff import is_local

    sides = [call.read_ref(call.options[name]) for name in ("OLD", "NEW")]
    for number in (1, 0):
        side = sides[number]
        if any(map(is_local, sides)) or not os.path.lexists(side):
            continue
        # `diff photos photos` can only mean the stored directory and the local one.
        if os.path.normpath(side) == os.path.normpath(sides[1 - number]) or not call.client.exists(side):
            sides[number] = f"./{side}"
    if not any(map(is_local, sides)):
        for side in filter(os.path.lexists, sides):
            call.output.finding(f"{side} means what is stored under this name; write ./{side} for the local one")
    return sides
