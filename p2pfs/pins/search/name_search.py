"""Searches names and their versions for the paths that match a pattern."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.search.path_pattern import PathPattern
from p2pfs.pins.search.results import UNREADABLE, Results
from p2pfs.pins.search.tree_search import Entry, TreeSearch
from p2pfs.pins.search.verbs import Match, Position


class Version(NamedTuple):
    """What a search needs of a pin, or of a root that was given by its CID."""

    root: CID
    created: int | None = None
    size: int = 0
    is_file: bool = False
    """Whether that is known without reading the root."""

    @classmethod
    def of(cls, pin: Pin) -> Version:
        """Only a file has a SHA-256."""
        return cls(pin.cid, pin.created, pin.size, pin.sha256 is not None)


class Target(NamedTuple):
    """A name to search."""

    name: str
    """For `Position`. It is empty for a root that has none."""
    label: str
    """What the paths of its matches begin with. It ends with `inner`."""
    versions: Iterable[Version]
    """Newest first."""
    inner: str = ""
    """The path below each root at which the search begins."""


class NameSearch:
    """One request for the paths that match."""

    def __init__(
        self, results: Results, pattern: PathPattern, make_readable: Callable[[CID, list[CID]], None], folder: str
    ) -> None:
        """`make_readable` is `Reach.follow`. `folder` is the one that is searched: empty, or with a last slash."""
        self._results, self._pattern, self._make_readable = results, pattern, make_readable
        self._trees = TreeSearch(results.load, pattern.may_end_with, self._skip_entry)
        self._finder = dag.PathFinder(results.load)
        self._last_name = folder
        self._label = ""

    def send(self, targets: Iterable[Target], after: Position | None) -> Position | None:
        """Send the matches in targets that are ordered by name. Return the `after` of the next page, if any."""
        if after is not None:
            self._last_name = max(self._last_name, after.name)
        for target in targets:
            if after is not None and target.name < after.name:
                continue
            self._send_folders(target.name)
            self._label = target.label
            for position in self._search_versions(target, after if after and after.name == target.name else None):
                self._results.keep_alive()
                if self._results.is_page_full:
                    return position()
        return None

    def _send_folders(self, name: str) -> None:
        """Send the folders that begin with this name. The names in a folder follow each other."""
        if name <= self._last_name:
            return
        for end in (index for index, char in enumerate(name) if char == "/"):
            path = name[:end]
            if not self._last_name.startswith(f"{path}/") and self._pattern.matches(path, is_directory=True):
                self._results.add(Match(path, "folder", f"{path}/"))
        self._last_name = name

    def _search_versions(self, target: Target, after: Position | None) -> Iterator[Callable[[], Position]]:
        """Search each version for what the next newer one lacks. After each step, yield a way to tell the position."""
        def position() -> Position:
            return Position(target.name, number, version.root, self._trees.position if is_inside else ())

        path = [part.encode("utf-8", "surrogateescape") for part in target.inner.split("/") if part]
        newer: CID | None = None
        first = after.version if after else 0
        for number, version in enumerate(target.versions):
            if number < first - 1:  # the one before the first is still needed, as `newer`
                continue
            # If a store has moved the versions since the last page, this one is searched from its start.
            resumed = after if after and (after.version, after.root) == (number, version.root) else None
            top = self._top(target, version, path, is_reported=number >= first and resumed is None)
            previous, newer = newer, None if top is None else top.cid
            if number < first:
                continue
            is_new, is_inside = top is not None and top.cid != previous, False
            if resumed is None:
                if top is not None and is_new:
                    self._send_if_match(target, version, top, is_current=number == 0)
                yield position
            if top is not None and is_new and top.type == "directory":
                is_inside = True
                for entry in self._walk(top.cid, previous, resumed.links if resumed else ()):
                    if entry is not None:
                        self._send_if_match(target, version, entry, is_current=number == 0)
                    yield position

    def _top(self, target: Target, version: Version, path: list[bytes], is_reported: bool) -> Entry | None:
        """Return the entry at which the search of a version begins, or None if that is absent or cannot be read."""
        try:
            if path:
                trail, link_bytes = self._finder.resolve(version.root, path)
                return Entry("", trail[-1], *self._trees.describe(trail[-1], link_bytes))
            if version.is_file:
                return Entry("", version.root, "file", version.size)
            kind, size = self._trees.describe(version.root, version.size)
            return Entry("", version.root, kind, version.size or size)
        except errors.NotFound:
            return None
        except UNREADABLE as error:
            if is_reported:
                self._results.skip(target.label, error)
            return None

    def _walk(self, top: CID, newer: CID | None, after: tuple[int, ...]) -> Iterator[Entry | None]:
        try:
            yield from self._trees.walk(top, newer, after)
        except UNREADABLE as error:
            self._results.skip(self._label, error)

    def _skip_entry(self, path: str, error: errors.P2pfsError) -> None:
        self._results.skip(f"{self._label}/{path}", error)

    def _send_if_match(self, target: Target, version: Version, entry: Entry, is_current: bool) -> None:
        path = _joined(target.label, entry.path)
        if self._pattern.matches(path, is_directory=entry.type == "directory"):
            root = version.root
            if entry.cid != root:
                self._make_readable(root, [entry.cid])
            ref = _joined(str(root), target.inner, entry.path)
            self._results.add(Match(path, entry.type, ref, entry.size, entry.cid, version.created, root, is_current))


def _joined(*paths: str) -> str:
    return "/".join(filter(None, paths))
