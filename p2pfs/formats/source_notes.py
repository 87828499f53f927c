"""What a store knew about its source and the CID does not say: what it left out, and what was private.

The notes travel with the pin (docs/internals/STORE.md#the-field-notes). Where they would be too long, a directory
stands in for the paths in it. That errs on the safe side: `get` then deletes less, and opens less to other users.
"""

import json
import zlib
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import decode

MAX_BYTES = 6000
"""Size limit of the notes in a pin."""
MAX_ENCODED_BYTES = MAX_BYTES - 100
"""Leaves room for their encryption."""
MAX_JSON_BYTES = 512 * 1024
MAX_PATHS = 2048


class SourceNotes(NamedTuple):
    """Paths are relative to the stored root, which is the empty path. Each also stands for all that is below it."""

    gaps: tuple[str, ...] = ()
    """What could not be read, mount points that were not entered, and the files of nodes."""
    private: tuple[str, ...] = ()
    """What other users could not read."""
    excludes: tuple[tuple[str, ...], ...] = ()
    """The caller's lists of exclude patterns. Earlier ones win."""
    ignore_files: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """Each directory that had an ignore file, with its patterns."""
    has_more_gaps: bool = False
    """Whether more may have been left out: no store scanned the source, or its patterns did not fit."""

    def encode(self) -> bytes:
        """Return at most MAX_ENCODED_BYTES of deflated JSON, or nothing if there is nothing to note."""
        notes = self
        while fields := {name: value for name, value in notes._asdict().items() if value}:
            text = json.dumps(fields, separators=(",", ":")).encode("ascii")
            if len(text) <= MAX_JSON_BYTES and len(data := zlib.compress(text, wbits=-15)) <= MAX_ENCODED_BYTES:
                return data
            notes = notes._shortened(max(fields, key=lambda name: len(json.dumps(fields[name]))))
        return b""

    @classmethod
    def decode(cls, data: bytes) -> SourceNotes:
        """The inverse of `encode`. Raises Malformed, also for a field of a later version, which may protect more."""
        try:
            value = json.loads(zlib.decompressobj(-15).decompress(data, MAX_JSON_BYTES)) if data else {}
        except (zlib.error, ValueError, RecursionError):
            raise errors.Malformed("the notes of a version cannot be read") from None
        return decode(cls, value, strict=True, error=errors.Malformed)

    def with_gaps(self, paths: Iterable[str]) -> SourceNotes:
        """Return the notes with more gaps."""
        return self._replace(gaps=outermost([*self.gaps, *paths]))

    def with_subtree(self, path: str, inner: SourceNotes) -> SourceNotes:
        """Return the notes with those of another store, whose root is now at `path`. Its patterns make that a gap."""
        def moved(paths: Iterable[str]) -> list[str]:
            return [f"{path}/{inner_path}".removesuffix("/") for inner_path in paths]

        has_patterns = inner.excludes or inner.ignore_files or inner.has_more_gaps
        notes = self.with_gaps([path] if has_patterns else moved(inner.gaps))
        return notes._replace(private=outermost([*self.private, *moved(inner.private)]))

    def with_move(self, source: str, target: str) -> SourceNotes:
        """Return the notes in which `target` is as private as `source`."""
        if covers(self.private, source):
            return self._replace(private=outermost([*self.private, target]))
        moved = (target + it.removeprefix(source) for it in self.private if it.startswith(f"{source}/"))
        return self._replace(private=outermost([*self.private, *moved]))

    def _shortened(self, field: str) -> SourceNotes:
        if field == "gaps":
            return self._replace(gaps=coarser(self.gaps))
        if field == "private":
            return self._replace(private=coarser(self.private))
        if field == "excludes":
            return self._replace(excludes=(), has_more_gaps=True)
        by_size, half = sorted(self.ignore_files, key=lambda it: len(str(it))), len(self.ignore_files) // 2
        dropped = {folder for folder, _ in by_size[half:]}
        # A gap at the root would turn --delete off without a word.
        notes = self._replace(ignore_files=tuple(by_size[:half]), has_more_gaps=self.has_more_gaps or "" in dropped)
        return notes.with_gaps(dropped - {""})


def parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, innermost first and the root last."""
    while path:
        path = path.rpartition("/")[0]
        yield path


def covers(paths: Container[str], path: str) -> bool:
    """Return whether a path, or a directory above it, is among `paths`."""
    return path in paths or any(it in paths for it in parents(path))


def outermost(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that are not below another one, sorted."""
    distinct = set(paths)
    return tuple(sorted(path for path in distinct if distinct.isdisjoint(parents(path))))


def coarser(paths: Iterable[str]) -> tuple[str, ...]:
    """Replace the deepest paths with their directories."""
    depths = {path: path.count("/") for path in paths}
    deepest = max(depths.values())
    return outermost(path.rpartition("/")[0] if depth == deepest else path for path, depth in depths.items())


class PathCover:
    """Collects paths in bounded memory: where there are too many, their directories take their place."""

    def __init__(self) -> None:
        self._paths: set[str] = set()

    def add(self, path: str) -> None:
        """Add a path, unless it is covered already."""
        if self._paths.isdisjoint(parents(path)):
            self._paths.add(path)
            while len(self._paths) > MAX_PATHS:
                self._paths = set(coarser(self._paths))

    @property
    def is_everything(self) -> bool:
        """Whether the root is among the paths."""
        return "" in self._paths

    @property
    def paths(self) -> tuple[str, ...]:
        """Paths that cover all that were added."""
        return outermost(self._paths)
