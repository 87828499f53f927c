"""Selects the files of a directory upload, and records those that could not be stored."""

import stat
from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.source_notes import PathCover, SourceNotes
from p2pfs.local.gitignore import Patterns, decode_path
from p2pfs.local.pattern_check import PatternCheck, UnmatchedPattern


class SkippedEntry(NamedTuple):
    """A directory entry that was skipped, or whose stored content may be inconsistent."""

    path: str
    reason: str
    kind: str
    """`special` for a socket, FIFO or device; `node` for the files of a p2pfs node; `unread` if it is unreadable or has
    an invalid name; `changed` if it kept changing and was stored as read. An update also has `excluded` for what it
    did not delete because a store leaves it out, and `unknown` where nothing says whether the store did.
    """

    @property
    def is_flaw(self) -> bool:
        """Whether the result is less than was asked for."""
        return self.kind not in ("special", "node", "excluded")


def is_private(mode: int) -> bool:
    """Return whether an `st_mode` keeps other users from reading a file or directory."""
    public = stat.S_IROTH | stat.S_IXOTH * stat.S_ISDIR(mode)
    return mode & public != public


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
        self._lists_excluded = lists_excluded
        self.start_over()

    def start_over(self) -> None:
        """Forget what a scan has recorded."""
        self.root = b""
        """The path that is scanned, with which the paths of its entries begin."""
        self.skipped: list[SkippedEntry] = []
        self.excluded = 0
        """The number of excluded entries. A directory counts as one, because it is not read."""
        self.excluded_paths: list[str] | None = [] if self._lists_excluded else None
        self.checks: list[PatternCheck] = []
        self.has_suspects = False
        """Whether a pattern seems to have missed the entry that it means."""
        self._has_executables = False
        self._gaps, self._private = PathCover(), PathCover()
        self._ignore_files: list[tuple[str, tuple[str, ...]]] = []

    @property
    def lost_modes(self) -> list[str]:
        """The properties seen in files that a download will not restore."""
        return ["executable"] if self._has_executables and not self.keeps_attributes else []

    @property
    def unmatched(self) -> list[UnmatchedPattern]:
        """The patterns that the scan found nothing for."""
        return [pattern for check in self.checks for pattern in check.unmatched()]

    @property
    def notes(self) -> SourceNotes:
        """What the version has to remember of the scan."""
        excludes = tuple(it.texts for it in self.patterns)
        return SourceNotes(self._gaps.paths, self._private.paths, excludes, tuple(self._ignore_files))

    @property
    def is_root_private(self) -> bool:
        """Whether other users could not read what is stored."""
        return self._private.is_everything

    def record_excluded(self, path: bytes) -> None:
        """Record an entry that a pattern or `one_file_system` excludes."""
        self.excluded += 1
        if self.excluded_paths is not None:
            self.excluded_paths.append(decode_path(path))

    def record_gap(self, path: bytes) -> None:
        """Record an entry that is left out although no pattern says so."""
        self._gaps.add(self._relative(path))

    def record_ignore_file(self, folder: bytes, patterns: Patterns) -> None:
        """Record the patterns of a directory."""
        self._ignore_files.append((self._relative(folder), patterns.texts))

    def record_mode(self, path: bytes, mode: int) -> None:
        """Record the mode of a file or directory that is being stored."""
        if stat.S_ISREG(mode) and mode & 0o111:
            self._has_executables = True
        if is_private(mode) and not self._private.is_everything:
            self._private.add(self._relative(path))

    def record_node(self, folder: bytes, names: Sequence[bytes], reason: str) -> None:
        """Record the entries of a directory that are a node's. Without names, the directory itself is."""
        for path in [folder.rstrip(b"/") + b"/" + name for name in names] or [folder]:
            self.record_gap(path)
        self.skipped.append(SkippedEntry(decode_path(folder), reason, "node"))

    def skip(self, path: bytes, error: errors.P2pfsError, kind: str = "unread") -> None:
        """Record an entry that cannot be stored, or raise `error` in strict mode."""
        if self.is_strict:
            raise error
        self.skipped.append(SkippedEntry(decode_path(path), str(error), kind))
        if kind == "unread":
            self.record_gap(path)

    def fresh_copy(self) -> FileSelection:
        """Return a fresh selection with the same options, for another scan."""
        return FileSelection(
            self.patterns, self.one_file_system, self.is_strict, self.keeps_attributes, self._lists_excluded
        )

    def _relative(self, path: bytes) -> str:
        return decode_path(path[len(self.root) :].removeprefix(b"/"))
