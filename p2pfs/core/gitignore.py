"""Lines of a .gitignore and what they leave out, by pathspec's patterns.

Each line is asked about the entry itself, as git does. pathspec's own verdict on a path also counts what its parents
match, and then `build` and `!build/` take back more than they do for git; who walks a tree never enters those anyway.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors

INSIDE = "ps_d"
"""Of pathspec's expressions: the group that matched when it was a parent that fits."""


class _Line(NamedTuple):
    expression: re.Pattern[str]
    leaves_out: bool
    is_for_folders: bool


class Patterns:
    """The lines of one file, or of a command line; the last that fits decides."""

    def __init__(self, lines: Iterable[str], where: str) -> None:
        """`where` they stand, for messages. Raises UsageError for a line that can mean nothing."""
        from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern  # here, as few stores need it

        self._lines: list[_Line] = []
        for number, line in enumerate(lines, 1):
            text = line if line.endswith("\\ ") else line.rstrip()
            try:
                pattern = GitIgnoreSpecPattern(text.removesuffix("/"))
            except ValueError:
                raise errors.UsageError(f"{where}, line {number}: {line[:80]!r} is no pattern") from None
            if pattern.regex is not None and pattern.include is not None:
                self._lines.append(_Line(pattern.regex, pattern.include, text.endswith("/")))
        self._lines.reverse()

    def leaves_out(self, path: str, is_folder: bool) -> bool | None:
        """Is an entry left out? None: no line is about it. `path`: from the folder that the lines are for."""
        for line in self._lines:
            if is_folder or not line.is_for_folders:
                found = line.expression.search(path)
                if found and not found.groupdict().get(INSIDE):
                    return line.leaves_out
        return None


class Rules(NamedTuple):
    """All patterns that hold in a folder, with how many characters of an entry's path are before what they see."""

    given: tuple[tuple[Patterns, int], ...] = ()
    """By the user for this time; they outrank what is in the tree."""
    found: tuple[tuple[Patterns, int], ...] = ()
    """In the tree, the innermost first: it outranks the others."""

    @classmethod
    def given_at(cls, folder: bytes, patterns: Iterable[Patterns]) -> Rules:
        """Patterns of the user's for all that is in a folder, the first outranks the others."""
        return cls(tuple((one, _start(folder)) for one in patterns))

    def inside(self, folder: bytes, patterns: Patterns) -> Rules:
        """Those that hold in a folder that has patterns of its own."""
        return self._replace(found=((patterns, _start(folder)), *self.found))

    def leave_out(self, path: bytes, is_folder: bool) -> bool:
        """Is an entry left out?"""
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
