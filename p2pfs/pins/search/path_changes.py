"""Lists the versions of a name in which one path inside it has changed.

The root of each version is read. Below it, the path is followed only until a directory has the same CID as in the
version before. So beyond one block for each version, the cost follows the changes along the path.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import NamedTuple

from p2pfs import errors, units
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.search.results import UNREADABLE, Results
from p2pfs.pins.search.verbs import PathChange
from p2pfs.pins.stat_and_list import content_size


class _State(NamedTuple):
    """The path in one version."""

    pin: Pin
    cid: CID | None
    """None if the version lacks the path."""
    link_bytes: int = 0


class PathChanges:
    """One request for the changes of a path."""

    def __init__(self, results: Results, inner: str, make_readable: Callable[[CID, list[CID]], None]) -> None:
        """`inner` is the path below the root. `make_readable` is `Reach.follow`."""
        self._results, self._make_readable = results, make_readable
        self._parts = [part for part in inner.split("/") if part]
        self._path = [part.encode("utf-8", "surrogateescape") for part in self._parts]
        self._finder = dag.PathFinder(results.load)  # it remembers the last directory at each depth
        self._sizes: dict[CID, int] = {}
        """Of all that lies below the path, so that the size of a subtree is added up once."""

    def send(self, versions: Iterable[Pin], start: int) -> int | None:
        """Send the changes in these versions, which are newest first. Return the `start` of the next page, if any."""
        newer: _State | None = None
        for number, pin in enumerate(islice(versions, start, None), start):
            self._results.keep_alive()
            state = self._state_in(pin)
            if state is None:
                continue
            if newer is not None and newer.cid != state.cid:
                self._send_change(newer, was_present=state.cid is not None)
            # The next page reads this version again, as the first that it compares with.
            if number > start and self._results.is_page_full:
                return number
            newer = state
        if newer is not None and newer.cid is not None:
            self._send_change(newer, was_present=False)
        return None

    def _state_in(self, pin: Pin) -> _State | None:
        """Return None if the version cannot be read."""
        try:
            trail, link_bytes = self._finder.resolve(pin.cid, self._path)
        except errors.NotFound:
            return _State(pin, None)
        except UNREADABLE as error:
            self._skip(pin, error)
            return None
        return _State(pin, trail[-1], link_bytes)

    def _send_change(self, state: _State, was_present: bool) -> None:
        pin, cid = state.pin, state.cid
        if cid is None:
            self._results.add(PathChange("removed", pin.created, pin.cid))
            return
        try:
            kind, size = self._describe(state, cid)
        except UNREADABLE as error:
            self._skip(pin, error)
            kind, size = None, None
        self._make_readable(pin.cid, [cid])
        ref = "/".join([str(pin.cid), *self._parts])
        self._results.add(PathChange("changed" if was_present else "added", pin.created, pin.cid, kind, size, cid, ref))

    def _describe(self, state: _State, cid: CID) -> tuple[str, int | None]:
        load = self._results.load
        if cid.is_leaf:
            return "file", state.link_bytes if self._path else state.pin.size
        description = dag.describe(cid, branch.fetch(load, cid))
        if description.type != "directory":
            return description.type, description.size
        return "directory", content_size(load, cid, self._sizes) if self._path else state.pin.size

    def _skip(self, pin: Pin, error: errors.P2pfsError) -> None:
        self._results.skip(f"{pin.name}@{units.format_time(pin.created)}", error)
