"""Repeats an upload at another node, without committing it twice (docs/internals/FAILOVER.md)."""

import os
from collections.abc import Callable, Iterable, Iterator
from typing import IO

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.routes import Attempt, NodeLost, Route, Undecided
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import Event

Source = str | os.PathLike[str] | IO[bytes] | Event


def route_for(source: Source) -> Route:
    """Return whether a request with this content can be sent again."""
    if isinstance(source, (str, os.PathLike, Event)):
        return Route.REPEATABLE
    try:
        return Route.REPEATABLE if source.seekable() and source.tell() >= 0 else Route.ONCE
    except (AttributeError, OSError, ValueError):  # an object with little more than `read`
        return Route.ONCE


def upload[T](source: Source, selection: FileSelection, send: Callable[[], T], is_harmless: Callable[[], bool]) -> T:
    """Call `send`, and again from the source's start whenever its node is lost.

    If that node may have committed, `is_harmless` says whether a second commit would be the same as the first.
    """
    file = None if isinstance(source, (str, os.PathLike, Event)) else source
    if route_for(source) is Route.ONCE:
        try:
            return send()
        except NodeLost as lost:
            advice = "nothing was stored, and a stream cannot be read again: repeat it, and another node takes it"
            raise errors.Unreachable(f"{lost}; {advice}") from None
    attempt, start = Attempt(Route.REPEATABLE), 0 if file is None else file.tell()
    while True:
        with attempt:
            try:
                return send()
            except Undecided as error:
                if not is_harmless():
                    raise
                raise NodeLost(str(error)) from None
        selection.start_over()
        if file is not None:
            try:
                file.seek(start)
            except OSError as error:  # a GzipFile calls itself seekable even over a pipe
                raise errors.Unreachable(f"the node has failed, and the stream cannot be read again: {error}") from None


def new_write_id(calls: Calls) -> str:
    """Return an `Object.write_id`, or nothing if there is no other node."""
    return os.urandom(8).hex() if calls.pool.has_others else ""


def route_of_write(write_id: str) -> Route:
    """Return whether a request that creates objects can be sent again."""
    return Route.REPEATABLE if write_id else Route.ONCE


class Fingerprint:
    """Tells whether two scans have seen the same, and so give the same CID."""

    def __init__(self, selection: FileSelection) -> None:
        self._keeps_attributes = selection.keeps_attributes
        self.value = 0

    def of(self, events: Iterable[Event]) -> Iterator[Event]:
        """Pass a scan on. Afterwards `value` describes it."""
        self.value = 0
        for event in events:
            info = event.info if event.kind == "file" or self._keeps_attributes else None
            times = info and (info.st_mtime_ns, info.st_ctime_ns)
            self.value = hash((self.value, event.kind, event.path, event.size, event.target, times))
            yield event

    def matches(self, events: Iterable[Event]) -> bool:
        """Return whether this scan is like the one before."""
        before = self.value
        for _ in self.of(events):
            pass
        return self.value == before
