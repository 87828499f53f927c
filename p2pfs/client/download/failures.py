"""Collects the entries that a directory download cannot deliver, so that it can go on with the others."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfs import errors

MAX_SHOWN = 20
UNDELIVERED = (errors.Unavailable, errors.NotFound)
"""The errors that concern the blocks of one entry."""


def listed(texts: Sequence[str]) -> str:
    """Join the first few texts, and count the rest."""
    more = len(texts) - MAX_SHOWN
    return "; ".join(texts[:MAX_SHOWN]) + (f"; and {more} more" if more > 0 else "")


class Missing:
    """The files and directories whose blocks the node could not get. Any thread may add to it."""

    def __init__(self) -> None:
        self.entries: list[tuple[tuple[bytes, ...], errors.P2pfsError]] = []
        """The components of each path, and its error."""

    def check(self, target: str, problems: Sequence[str]) -> None:
        """If anything is missing, raise an error that names it. It is NotFound only if waiting cannot help."""
        if not self.entries:
            return
        from p2pfs.core.ipld.directory import quote_name  # slow to load, and a single file does not need it

        cause = min((error for _, error in self.entries), key=lambda it: not it.is_retryable)
        paths = [quote_name(b"/".join(names) or b".") for names in sorted(names for names, _ in self.entries)]
        error = type(cause)(f"{target} got everything but {listed(paths)}: {cause}")
        if problems:
            error.add_note(f"it also could not write {listed(problems)}")
        error.add_note("run the same get again to fetch the rest")
        raise error
