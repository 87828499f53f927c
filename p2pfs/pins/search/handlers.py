"""Handles CHANGES and FIND: decides which names and versions a request is about."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, is_utf8
from p2pfs.catalog import pin_versions
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.fetch_block import Fetcher
from p2pfs.formats.ipld.cid import begins_with_cid
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.local.gitignore import decode_path
from p2pfs.net.handler_session import Session, handles
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.search.name_search import NameSearch, Target, Version
from p2pfs.pins.search.path_changes import PathChanges
from p2pfs.pins.search.path_pattern import PathPattern
from p2pfs.pins.search.results import Results
from p2pfs.pins.search.verbs import CHANGES, FIND, ChangesEnd, ChangesRequest, FindEnd, FindRequest

NAMES_PER_READ = 200


@dataclass
class SearchHandlers:
    """For a limited caller, `catalog` and `resolver` know only its names, and so only its roots are ever read."""

    freshness: Freshness
    fetcher: Fetcher
    catalog: ReplicatedCatalog
    resolver: Resolver
    reach: Reach = EVERYWHERE

    @handles(CHANGES, admits_limited=True)
    def changes(self, session: Session, request: ChangesRequest) -> ChangesEnd:
        """Send the changes of a path, newest first. A whole list that would be empty is NotFound."""
        if not request.limit:
            self.freshness.require_current()
        name, inner = request.name, request.path
        if not name:
            path = _without_scheme(request.path)
            name = self._name_above(path)
            inner = path[len(name) + 1 :]
        results, following = Results(session.part, self.fetcher.branch, request.limit), None
        if name:
            changes = PathChanges(results, inner, self.reach.follow)
            following = changes.send(pin_versions.live(self.catalog, name), request.start)
        if results.is_empty and not request.limit:
            self._confirm_absence()
            newest = self.catalog.run(self.catalog.catalog.find_name, name) if name else None
            if newest is not None and newest.is_encrypted:
                raise errors.Encrypted(f"{name!r} is encrypted, so no node can tell when a path in it has changed")
            reason = f"no version of {name!r} has this path" if name else "no pin has this name"
            raise errors.NotFound(f"{request.path[:200]!r}: {reason}")
        results.flush()
        return ChangesEnd(results.unreadable, following)

    @handles(FIND, admits_limited=True)
    def find(self, session: Session, request: FindRequest) -> FindEnd:
        """Send the matches, by name and then from the newest version to the oldest."""
        pattern, within = PathPattern(request.pattern), _without_scheme(request.within).rstrip("/")
        if not request.limit:
            self.freshness.require_current()
        results = Results(session.part, self.fetcher.branch, request.limit)
        search = NameSearch(results, pattern, self.reach.follow, f"{within}/" if within else "")
        following = search.send(self._targets(within, request), request.after)
        if results.is_empty and not request.limit:
            self._confirm_absence()
        results.flush()
        return FindEnd(results.unreadable, following)

    def _confirm_absence(self) -> None:
        """Raise Unavailable if members that are away may know more. A page only shows what this node knows."""
        self.freshness.require_witnesses()

    def _name_above(self, path: str) -> str:
        """Return the name that a path is or lies in, or "". As in a REF, a CID wins, and then the longest name."""
        if begins_with_cid(path):
            return ""
        name = path if len(path) <= MAX_NAME_BYTES else path[: MAX_NAME_BYTES + 1].rpartition("/")[0]
        while name and not self.catalog.run(self.catalog.catalog.find_name, name):
            name = name.rpartition("/")[0]
        return name

    def _targets(self, within: str, request: FindRequest) -> Iterator[Target]:
        """Return what lies at or below a path, ordered by name. Raises NotFound."""
        start = request.after.name if request.after else ""
        if not within:
            return self._names_in("", start, request.all_versions)
        folder, name = f"{within}/", self._name_above(within)
        has_names = not begins_with_cid(within) and bool(self._page_of_names(folder, folder))
        if not name and not has_names:
            return iter([self._one_version(within)])
        below = self._names_in(folder, start, request.all_versions)
        if not name:
            return below
        if not has_names and not request.all_versions:
            self.resolver.find(PIN_SCHEME + within)  # a mistyped path must not look like one without a match
        pins = pin_versions.live(self.catalog, name)
        if not request.all_versions:
            pins = islice(pins, 1)
        return chain([Target(name, within, map(Version.of, pins), within[len(name) + 1 :])], below)

    def _one_version(self, ref: str) -> Target:
        """For a CID, a date and the like."""
        resolved = self.resolver.find(PIN_SCHEME + ref)
        version = Version.of(resolved.pin) if resolved.pin else Version(resolved.trail[0])
        return Target("", ref, [version], "/".join(map(decode_path, resolved.path)))

    def _names_in(self, folder: str, start: str, all_versions: bool) -> Iterator[Target]:
        start = max(start, folder)
        while page := self._page_of_names(folder, start):
            for newest in page:
                pins = pin_versions.live(self.catalog, newest.name) if all_versions else [newest]
                yield Target(newest.name, newest.name, map(Version.of, pins))
            start = page[-1].name + "\0"

    def _page_of_names(self, folder: str, start: str) -> list[Pin]:
        """Return the newest version of the first names in a folder from `start` on."""
        def read() -> list[Pin]:
            names = dict.fromkeys(catalog.names_from(start, NAMES_PER_READ))
            pins = (catalog.find_name(name) for name in names if name.startswith(folder))
            return [pin for pin in pins if pin is not None]

        catalog = self.catalog.catalog
        return self.catalog.run(read) if is_utf8(start) else []


def _without_scheme(path: str) -> str:
    if path.startswith(SCHEME):
        raise errors.UsageError(f"{path[:200]!r} is in a bucket, and this is for pins; p2pfs-cli ls lists objects")
    return path.removeprefix(PIN_SCHEME)
