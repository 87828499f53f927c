"""Selects the files of a directory upload, and records those that could not be stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.gitignore import Patterns, decode_path
from p2pfs.core.pattern_check import PatternCheck, UnmatchedPattern


class SkippedEntry(NamedTuple):
    """A directory entry that was skipped, or whose stored content may be inconsistent."""

    path: str
    reason: str
    kind: str
    """`special` for a socket, FIFO or device; `unread` if it is unreadable or has an invalid name; `changed` if it kept
    changing and was stored as read.
    """


class FileSelection:
    """The options of one directory scan, and the entries that it left out."""

    def __init__(
        self, patterns: Sequence[Patterns] = (), one_file_system: bool = False, is_strict: bool = True,
        keeps_attributes: bool = False, lists_excluded: bool = False,
    ) -> None:
        """`patterns` override ignore files in the tree, and earlier ones win. With `is_strict`, an entry that cannot be
        stored raises an error. With `lists_excluded`, excluded entries are listed as well as counted.
        """
        self.keeps_attributes = keeps_attributes
        self.patterns = patterns
        self.one_file_system = one_file_system
        self.is_strict = is_strict
        self.skipped: list[SkippedEntry] = []
        self.excluded = 0
        """The number of excluded entries. A directory counts as one, because it is not read."""
        self.excluded_paths: list[str] | None = [] if lists_excluded else None
        self.checks: list[PatternCheck] = []
        self._seen_modes = {"executable": False, "private": False}

    @property
    def lost_modes(self) -> list[str]:
        """The properties seen in files (`executable`, `private`) that a download will not restore."""
        return [] if self.keeps_attributes else [name for name, is_seen in self._seen_modes.items() if is_seen]

    @property
    def unmatched(self) -> list[UnmatchedPattern]:
        """The patterns that the scan found nothing for."""
        return [pattern for check in self.checks for pattern in check.unmatched()]

    def record_excluded(self, path: bytes) -> None:
        """Record an entry that a pattern or `one_file_system` excludes."""
        self.excluded += 1
        if self.excluded_paths is not None:
            self.excluded_paths.append(decode_path(path))

    def record_mode(self, mode: int) -> None:
        """Record the mode of a regular file that is being stored."""
        if mode & 0o111:
            self._seen_modes["executable"] = True
        if not mode & 0o077:
            self._seen_modes["private"] = True

    def skip(self, path: bytes, error: errors.P2pfsError, kind: str = "unread") -> None:
        """Record an entry that cannot be stored, or raise `error` in strict mode."""
        if self.is_strict:
            raise error
        self.skipped.append(SkippedEntry(decode_path(path), str(error), kind))

    def fresh_copy(self) -> FileSelection:
        """Return a fresh selection with the same options, for another scan."""
        return FileSelection(
            self.patterns, self.one_file_system, self.is_strict, self.keeps_attributes, self.excluded_paths is not None
        )
