"""Builds the file selection for a store from the caller's exclude patterns, which add to ignore files in the tree."""

import os
from collections.abc import Iterable, Iterator, Sequence

from p2pfs import errors
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.gitignore import Patterns
from p2pfs.local.tree_walk import MAX_PATTERNS_BYTES, pattern_lines

Path = str | os.PathLike[str]


def build_selection(
    source: object, exclude: str | Iterable[str] = (), exclude_from: Path | Iterable[Path] = (),
    one_file_system: bool = False, strict: bool = True, preserve: bool = False, dry_run: bool = False,
) -> FileSelection:
    """Build a selection from the arguments of `Client.store`.

    Raises UsageError, NotFound, Refused, and ConfigError for a pattern file that is not text.
    """
    patterns = list(_patterns(exclude, exclude_from))
    if patterns and isinstance(source, (str, os.PathLike)):
        with local_errors("the current folder"):
            root = os.path.abspath(local_path(source))
        for origin, lines, _ in patterns if root != "/" else ():
            _reject_absolute(origin, lines, f"{root}/")
    given = [Patterns(lines, origin, is_file) for origin, lines, is_file in patterns]
    return FileSelection(given, bool(one_file_system), bool(strict), bool(preserve), bool(dry_run))


def _patterns(
    exclude: str | Iterable[str], exclude_from: Path | Iterable[Path]
) -> Iterator[tuple[str, Sequence[str], bool]]:
    """Yield each source of patterns, its lines and whether it is a file, highest precedence first."""
    if given := [exclude] if isinstance(exclude, str) else list(exclude):
        yield "exclude", given, False
    files = [exclude_from] if isinstance(exclude_from, (str, os.PathLike)) else list(exclude_from)
    for path in map(local_path, reversed(files)):
        with local_errors(path), open(path, "rb") as file:
            data = file.read(MAX_PATTERNS_BYTES + 1)
        yield path, pattern_lines(data, path), True


def _reject_absolute(origin: str, lines: Sequence[str], root: str) -> None:
    """Reject patterns with an absolute path. Other tools accept them, but here they would silently match nothing."""
    for line in lines:
        if line.startswith(root):
            rest = line[len(root):]
            raise errors.UsageError(f"{origin}: {line!r}: patterns are relative to the stored directory; write /{rest}")
