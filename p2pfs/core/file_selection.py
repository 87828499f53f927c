"""Selects the files of a directory upload, and records those that could not be stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.gitignore import Patterns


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
        keeps_attributes: bool = False,
    ) -> None:
        """`patterns` override ignore files in the tree, and earlier ones win. With `is_strict`, an entry that cannot be
        stored raises an error.
        """
        self.keeps_attributes = keeps_attributes
        self.patterns = patterns
        self.one_file_system = one_file_system
        self.is_strict = is_strict
        self.skipped: list[SkippedEntry] = []
        self._seen_modes = {"executable": False, "private": False}

    @property
    def lost_modes(self) -> list[str]:
        """The properties seen in files (`executable`, `private`) that a download will not restore."""
        return [] if self.keeps_attributes else [name for name, is_seen in self._seen_modes.items() if is_seen]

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
        self.skipped.append(SkippedEntry(path.decode("utf-8", "surrogateescape"), str(error), kind))

    def fresh_copy(self) -> FileSelection:
        """Return a fresh selection with the same options, for another scan."""
        return FileSelection(self.patterns, self.one_file_system, self.is_strict, self.keeps_attributes)
