"""Handles LOOKUP, which says what many paths mean among the pins. Unlike a REF, a path is never an object."""

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import is_utf8
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import fetch, is_plain
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.source_notes import SourceNotes, covers
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.batch_verbs import LOOKUP, Found, Paths
from p2pfs.pins.encrypted_pins import encrypted_pin_of
from p2pfs.pins.find_version import find_version
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.transfers.streams import send_rows


class _Start(NamedTuple):
    """What the catalog knows of a path."""

    is_folder: bool = False
    root: CID | None = None
    pin: Pin | None = None
    inside: str = ""
    is_name: bool = False


@dataclass
class LookupHandlers:
    """Looks paths up for file systems."""

    anti_entropy: AntiEntropy
    freshness: Freshness
    stripes: StripeStore
    reader: Reader
    catalog: ReplicatedCatalog
    reach: Reach = EVERYWHERE

    @handles(LOOKUP, admits_limited=True)
    def lookup(self, session: Session, request: Paths) -> None:
        """Send a row for each path."""
        if not request.is_certain:
            self.freshness.catch_up()
        elif not all(map(begins_with_cid, request.paths)):
            self.freshness.require_current()
        starts = dict(zip(request.paths, self.catalog.run(self._starts, request.paths), strict=True))
        found = dict(self._find(starts, is_synced=False))
        absent = [path for path, it in found.items() if not (it.cid or it.is_folder)]
        if absent and request.is_certain:
            self.anti_entropy.catch_up()
        if absent and (request.is_certain or any("@" in it for it in absent)):
            starts.update(zip(absent, self.catalog.run(self._starts, absent), strict=True))
            found.update(self._find({path: starts[path] for path in absent}, is_synced=True))
        if request.is_certain and not all(it.cid or it.is_folder for it in found.values()):
            self.freshness.require_witnesses()
        if request.is_certain:
            self._require_one_content(starts, found)
        send_rows(session, (found[it] for it in request.paths))

    def _require_one_content(self, starts: dict[str, _Start], found: dict[str, Found]) -> None:
        nested = {}
        for path, start in starts.items():
            if start.is_name and start.pin and "/" in start.pin.name and (cid := found[path].cid):
                nested[path] = start.pin, cid
        if nested:
            Overlaps(self.catalog, self.stripes.fetcher).require_one_content(nested)

    def _find(self, starts: dict[str, _Start], is_synced: bool) -> Iterator[tuple[str, Found]]:
        """A date counts only if `is_synced`, since another member may know a version that is closer to it."""
        finder = dag.PathFinder(self._branch)
        for path, start in starts.items():
            found = self._follow(finder, start)
            if is_synced and not (found.cid or found.is_folder):
                with contextlib.suppress(errors.NotFound):
                    if version := find_version(self.catalog, path):
                        found = self._follow(finder, _Start(False, version.cid, version.pin, version.path.lstrip("/")))
            yield path, found

    def _starts(self, paths: list[str]) -> list[_Start]:
        """Runs in the catalog's thread. As in a REF, a CID comes before a name, and the longest name wins."""
        catalog = self.catalog.catalog
        find_name = functools.cache(lambda name: catalog.find_name(name) if name and is_utf8(name) else None)

        def start(path: str) -> _Start:
            head, _, inside = path.partition("/")
            with contextlib.suppress(errors.BadCid):
                cid = CID.parse(head)
                return _Start(False, cid, next(iter(catalog.some_pins_of(cid, 1)), None), inside)
            below = catalog.names_from(f"{path}/", 1, is_removed=False) if is_utf8(path) else []
            is_folder, name = any(it.startswith(f"{path}/") for it in below), path
            if len(name) > MAX_NAME_BYTES:
                name = name[: MAX_NAME_BYTES + 1].rpartition("/")[0]
            while name:
                if pin := find_name(name):
                    return _Start(is_folder, pin.cid, pin, path[len(name) + 1 :], is_name=True)
                name = name.rpartition("/")[0]
            return _Start(is_folder)

        return list(map(start, paths))

    def _follow(self, finder: dag.PathFinder, start: _Start) -> Found:
        is_folder, root, pin, inside, is_name = start
        marking = pin or (root and encrypted_pin_of(self.catalog, root))
        found = Found(is_folder, root, inside, is_name, is_encrypted=bool(marking and marking.is_encrypted))
        if root is None or (pin is None and not self.reach.readable([root])):
            return found
        self.stripes.loader.reads.note_read(root)
        if pin is None and not self._exists(root):
            return found
        cid, size = root, None
        if inside:
            is_directory = not is_plain(root) and dag.kind(root, fetch(self._branch, root)) == "directory"
            found = found._replace(is_in_directory=is_directory)
            try:
                trail, tsize = finder.resolve(root, inside.encode("utf-8", "surrogateescape").split(b"/"))
            except errors.NotFound:
                return found
            self.reach.follow(root, trail[-1:])
            cid, size = trail[-1], tsize if trail[-1].is_leaf and tsize else None
        elif pin is not None and (pin.sha256 or cid.is_leaf):
            size = pin.size
        kind, size = self.reader.entry(cid)[:2] if size is None else ("file", size)
        return found._replace(
            cid=cid, type=kind, size=size or 0, created=pin and pin.created, is_private=_is_private(pin, inside),
            version=pin.version_id if pin and is_name else None,
        )

    def _exists(self, cid: CID) -> bool:
        with contextlib.suppress(errors.NotFound):
            return bool(self.reader.entry(cid))
        return False

    def _branch(self, cid: CID) -> bytes:
        try:
            return self.stripes.fetcher.branch(cid)
        except errors.NotFound as error:  # otherwise the entries of a lost directory would seem never to have existed
            raise errors.Unavailable(f"a directory cannot be read: {error}") from None


def _is_private(pin: Pin | None, path: str) -> bool:
    return pin is None or pin.notes is None or covers(_private_paths(pin.notes.data), path)


@functools.lru_cache(4)
def _private_paths(notes: bytes) -> frozenset[str]:
    try:
        return frozenset(SourceNotes.decode(notes).private)
    except errors.Malformed:  # they are encrypted
        return frozenset([""])
