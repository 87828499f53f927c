"""Matches paths against .gitignore patterns, using pathspec.

Each pattern is matched against the entry itself, as in git. pathspec's own result also counts matches on parent
directories, so `build` followed by `!build/` would re-include more than git does. A tree walk never enters excluded
directories anyway.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors

INSIDE = "ps_d"
"""The group in pathspec's regular expressions that is set when a parent directory matched."""


class _Line(NamedTuple):
    expression: re.Pattern[str]
    leaves_out: bool
    is_for_folders: bool


class Patterns:
    """The patterns of one file or command line. The last match wins."""

    def __init__(self, lines: Iterable[str], where: str) -> None:
        """`where` names the source in error messages. Raises UsageError for an invalid pattern."""
        from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern  # imported lazily: few uploads need it

        self._lines: list[_Line] = []
        for number, line in enumerate(lines, 1):
            text = line if line.endswith("\\ ") else line.rstrip()
            try:
                pattern = GitIgnoreSpecPattern(text.removesuffix("/"))
            except ValueError:
                raise errors.UsageError(f"{where}, line {number}: {line[:80]!r} is not a valid pattern") from None
            if pattern.regex is not None and pattern.include is not None:
                self._lines.append(_Line(pattern.regex, pattern.include, text.endswith("/")))
        self._lines.reverse()

    def leaves_out(self, path: str, is_folder: bool) -> bool | None:
        """Return whether an entry is excluded, or None if no pattern matches. `path` is relative to the patterns'
        directory.
        """
        for line in self._lines:
            if is_folder or not line.is_for_folders:
                found = line.expression.search(path)
                if found and not found.groupdict().get(INSIDE):
                    return line.leaves_out
        return None


class Rules(NamedTuple):
    """All patterns that apply in a directory, each with the length of the path prefix to strip before matching."""

    given: tuple[tuple[Patterns, int], ...] = ()
    """Patterns from the caller, which override those in the tree."""
    found: tuple[tuple[Patterns, int], ...] = ()
    """Patterns from the tree, innermost first. The innermost match wins."""

    @classmethod
    def given_at(cls, folder: bytes, patterns: Iterable[Patterns]) -> Rules:
        """Create rules from the caller's patterns, relative to `folder`. Earlier ones win."""
        return cls(tuple((one, _start(folder)) for one in patterns))

    def inside(self, folder: bytes, patterns: Patterns) -> Rules:
        """Return the rules for a subdirectory that has its own patterns."""
        return self._replace(found=((patterns, _start(folder)), *self.found))

    def leave_out(self, path: bytes, is_folder: bool) -> bool:
        """Return whether an entry is excluded."""
        if not self.given and not self.found:
            return False
        text = _text(path)
        for patterns, start in (*self.given, *self.found):
            verdict = patterns.leaves_out(text[start:], is_folder)
            if verdict is not None:
                return verdict
        return False


def _start(folder: bytes) -> int:
    return len(_text(folder).rstrip("/")) + 1


def _text(path: bytes) -> str:
    return path.decode("utf-8", "surrogateescape")
