"""Sees to it that a path has one content, although a name may lie inside a stored directory of a shorter name.

A write to such a path goes into the directory, and a directory is not stored above other names. So they overlap only
after a race, a restore or an import, or from before 0.11. A read then refuses to choose between two contents.
"""

import contextlib
import functools
import itertools
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.progress import keeping_alive
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.source_notes import parents
from p2pfs.net.handler_session import Session, handles
from p2pfs.pins.verbs import OVERLAPS, Overlap
from p2pfs.protocol.limits import Limit

PAGE = 1000
MAX_REPORTED = 20


class Inside(NamedTuple):
    """A path in the newest version of a stored directory."""

    directory: Pin
    path: str

    @property
    def segments(self) -> tuple[bytes, ...]:
        """The path as a directory spells it."""
        return tuple(self.path.encode("utf-8", "surrogateescape").split(b"/"))

    def require_write(self, limit: Limit) -> None:
        """Raise Forbidden unless a caller may change the whole directory."""
        name = self.directory.name
        if not limit.may_write(name):
            raise errors.Forbidden(
                f"{name}/{self.path} lies inside the stored directory {name!r}, which you may not change: you may "
                f"only {limit}"
            )


@dataclass
class Overlaps:
    """Finds the stored directories above names, in the catalog or in a caller's view of it."""

    catalog: ReplicatedCatalog
    fetcher: Fetcher

    def places_of(self, names: Iterable[str]) -> dict[str, Inside]:
        """Return where a write goes, for those of the names that do not exist and lie inside a stored directory."""
        places = {}
        for name, above in self.catalog.run(self._pins_above, names).items():
            if not self.catalog.run(self.catalog.catalog.find_name, name) and (place := self._inside(name, above)):
                places[name] = place
        return places

    def require_nothing_below(self, name: str) -> None:
        """Raise Refused if a directory of this name would hide other names."""
        folder = name.rstrip("/") + "/"
        following = self.catalog.run(self.catalog.catalog.names_from, folder, 2) if name else []
        first = [other for other in following if other != name]
        if first and first[0].startswith(folder):
            raise errors.Refused(
                f"a directory called {name!r} would hide {first[0]!r} and any other name in {folder!r}; choose "
                f"another name, or move those away: {_advice(name.rstrip("/"))}"
            )

    def require_one_content(self, found: dict[str, tuple[Pin, CID]]) -> None:
        """Raise UsageError if a shorter name gives a path other content than the pin in which it was `found`."""
        for _, refusal in self.with_two_contents(found):
            raise errors.UsageError(refusal)

    def with_two_contents(self, found: dict[str, tuple[Pin, CID]]) -> Iterator[tuple[str, str]]:
        """Yield each such path, with the text of its refusal."""
        above = self.catalog.run(self._pins_above, (pin.name for pin, _ in found.values()))
        for path, (pin, cid) in found.items():
            place = self._inside(path, above[pin.name]) if pin.name in above else None
            if place is not None and self.entry_at(place) not in (None, cid):
                directory = place.directory
                own = f"{pin.name}@{pin.version_id}{path.removeprefix(pin.name)}"
                yield path, (
                    f"{path!r} has two contents: {shlex.quote(own)}, and "
                    f"{shlex.quote(f'{directory.name}@{directory.version_id}/{place.path}')}; give one of these, or "
                    f"move the names in the directory away: {_advice(directory.name)}"
                )

    def entry_at(self, place: Inside) -> CID | None:
        """Return what the directory has at the path."""
        with contextlib.suppress(errors.NotFound, errors.UsageError):
            return dag.resolve_all(self.fetcher.branch, place.directory.cid, tuple(filter(None, place.segments)))[-1]
        return None

    @handles(OVERLAPS)
    def report(self, session: Session, request: None) -> list[Overlap]:
        """Read every name, and return the first directories that have names inside them."""
        with keeping_alive(session):
            return list(itertools.islice(self._all(), MAX_REPORTED))

    def _all(self) -> Iterator[Overlap]:
        run, start = self.catalog.run, ""
        reported: set[str] = set()
        while names := run(self.catalog.catalog.names_from, start, PAGE):
            for name, above in run(self._pins_above, names).items():
                if place := self._inside(name, [pin for pin in above if pin.name not in reported]):
                    reported.add(place.directory.name)
                    yield Overlap(place.directory.name, name, _advice(place.directory.name))
            start = names[-1] + "\0"

    def is_directory(self, pin: Pin) -> bool:
        """Return whether a version is a directory. Raises Unavailable."""
        if pin.sha256 is not None or branch.is_plain(pin.cid):
            return False
        try:
            return dag.kind(pin.cid, branch.fetch(self.fetcher.branch, pin.cid)) == "directory"
        except (errors.NotFound, errors.Malformed, errors.Unsupported):  # nothing can be read through it
            return False

    def _pins_above(self, names: Iterable[str]) -> dict[str, list[Pin]]:
        """Runs in the catalog's thread. Returns the newest pins at the parents of each name that has any."""
        @functools.cache
        def down_to(folder: str) -> list[Pin]:
            paths = filter(None, (folder, *parents(folder)))
            return list(filter(None, map(self.catalog.catalog.find_name, paths)))

        return {name: pins for name in names if (pins := down_to(name.rpartition("/")[0]))}

    def _inside(self, path: str, above: list[Pin]) -> Inside | None:
        directory = next(filter(self.is_directory, above), None)
        return directory and Inside(directory, path.removeprefix(f"{directory.name}/"))


def _advice(name: str) -> str:
    return f"p2pfs-cli mv {shlex.quote(f'{name}/')} {shlex.quote(f'{name}-names/')}"
