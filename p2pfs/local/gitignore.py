"""Matches paths against .gitignore patterns, using pathspec.

Each pattern is matched against the entry itself, as in git. pathspec's own result also counts matches on parent
directories, so `build` followed by `!build/` would re-include more than git does. A tree walk never enters excluded
directories anyway.

Unlike in git, accents match whether they are composed or not, and `./secret` means `/secret` instead of nothing.
"""

import re
import unicodedata
from collections.abc import Iterable
from typing import NamedTuple

lazy from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from p2pfs import errors

PARENT_GROUP = "ps_d"
"""The group in pathspec's regular expressions that is set when a parent directory matched."""
_DOT = re.compile(r"^(!?)(?:\./+)+")
_STARS = re.compile(r"(\\.)|(\*\*)\*+")
"""A longer run means two to git. In a regular expression, each star would multiply the time of a mismatch."""


class Pattern(NamedTuple):
    """One compiled pattern."""

    text: str
    regex: re.Pattern[str]
    excludes: bool
    is_dir_only: bool

    def matches(self, path: str, is_folder: bool) -> bool:
        """Return whether the entry itself matches. `path` is relative to the pattern's directory."""
        if self.is_dir_only and not is_folder:
            return False
        match = self.regex.search(path if path.isascii() else unicodedata.normalize("NFC", path))
        return match is not None and not match.groupdict().get(PARENT_GROUP)


def compile_pattern(line: str) -> Pattern | None:
    """Compile a line, or return None if it is blank or a comment. Raises ValueError."""
    text = line if line.endswith("\\ ") else line.rstrip()
    plain = _DOT.sub(r"\1/", _STARS.sub(r"\1\2", unicodedata.normalize("NFC", text)))
    try:
        pattern = GitIgnoreSpecPattern(plain.removesuffix("/"))
    except re.error as error:  # a range such as [z-a]
        raise ValueError(str(error)) from None
    if pattern.regex is None or pattern.include is None:
        return None
    return Pattern(text, pattern.regex, pattern.include, text.endswith("/"))


class Patterns:
    """The patterns of one file or command line. The last match wins."""

    def __init__(self, lines: Iterable[str], source: str, is_file: bool = True) -> None:
        """`source` names the source in messages. Raises UsageError for an invalid pattern."""
        self.source = source
        self.is_file = is_file
        self.lines: list[tuple[int, Pattern]] = []
        """The patterns with their line numbers."""
        for number, line in enumerate(lines, 1):
            try:
                if pattern := compile_pattern(line):
                    self.lines.append((number, pattern))
            except ValueError:
                raise errors.UsageError(f"{source}, line {number}: {line[:80]!r} is not a valid pattern") from None

    @property
    def texts(self) -> tuple[str, ...]:
        """The patterns, without comments."""
        return tuple(pattern.text for _, pattern in self.lines)

    def excludes(self, path: str, is_folder: bool) -> bool | None:
        """Return whether an entry is excluded, or None if no pattern matches. `path` is relative to the patterns'
        directory.
        """
        for _, pattern in reversed(self.lines):
            if pattern.matches(path, is_folder):
                return pattern.excludes
        return None


class IgnoreRules(NamedTuple):
    """All patterns that apply in a directory, each with the length of the path prefix to strip before matching."""

    explicit: tuple[tuple[Patterns, int], ...] = ()
    """Patterns from the caller, which override those in the tree."""
    from_tree: tuple[tuple[Patterns, int], ...] = ()
    """Patterns from the tree, innermost first. The innermost match wins."""

    @classmethod
    def from_patterns(cls, folder: bytes, patterns: Iterable[Patterns]) -> IgnoreRules:
        """Create rules from the caller's patterns, relative to `folder`. Earlier ones win."""
        return cls(tuple((one, _prefix_length(folder)) for one in patterns))

    def descend(self, folder: bytes, patterns: Patterns) -> IgnoreRules:
        """Return the rules for a subdirectory that has its own patterns."""
        return self._replace(from_tree=((patterns, _prefix_length(folder)), *self.from_tree))

    def excludes(self, path: bytes, is_folder: bool) -> bool:
        """Return whether an entry is excluded."""
        if not self.explicit and not self.from_tree:
            return False
        text = decode_path(path)
        for patterns, start in (*self.explicit, *self.from_tree):
            verdict = patterns.excludes(text[start:], is_folder)
            if verdict is not None:
                return verdict
        return False


def _prefix_length(folder: bytes) -> int:
    return len(decode_path(folder).rstrip("/")) + 1


def decode_path(path: bytes) -> str:
    """Return a path as the text that patterns are matched against."""
    return path.decode("utf-8", "surrogateescape")
