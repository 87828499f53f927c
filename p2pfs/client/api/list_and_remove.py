"""Client methods that list, inspect, remove and restore stored content."""

import contextlib
from collections.abc import Generator, Iterable, Iterator
from operator import attrgetter

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.verbs import Bucket, ByBucket
from p2pfs.client.answers import Listed, PinRow
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.crypt import is_link
from p2pfs.pins.verbs import (
    LIST,
    LIST_BUCKETS,
    MAX_PAGE,
    PAGE,
    PINS,
    REMOVE,
    RENAME,
    RESTORE,
    SNAPSHOT,
    STAT,
    STATOBJECT,
    UNPIN,
    VERSIONS,
    ByName,
    ByRef,
    Entry,
    ListedPin,
    PageRequest,
    Removed,
    RemoveRequest,
    Renamed,
    RenameRequest,
    Restored,
    Snapshot,
    Stat,
    Version,
)
lazy from p2pfs.admin.status_verbs import EXPLAIN, Explanation, Placement
lazy from p2pfs.health.verbs import ROOM, Room
lazy from p2pfs.local.tree_walk import MAX_TREE_DEPTH

PAGE_ROWS = 100
"""The first page is small, so that a long listing starts to appear immediately."""


def is_pattern(ref: str) -> bool:
    """Return whether the REF contains glob characters."""
    return not {*"*?["}.isdisjoint(ref)


@checks_arguments
class NamesApi(ClientBase):
    """Operations on pins, versions, directories and buckets."""

    def ls(self, ref: Ref, *, recursive: bool = False) -> ResponseStream[Entry, None]:
        """Stream the entries of a directory. Raises UsageError if the REF is not a directory.

        For `s3://BUCKET/PREFIX`, list the objects with that prefix under their full keys. With `recursive`, each
        subdirectory is followed by its contents, and names are paths relative to the REF.
        """
        ref = ref_text(ref)
        if ref == SCHEME:
            raise errors.UsageError(f"{SCHEME} names no bucket; use buckets() to list them")
        if is_link(ref):
            return ResponseStream(self._encrypted(ref).ls(recursive))
        return ResponseStream(self._entries(ref, recursive))

    def _entries(self, ref: str, recursive: bool) -> Generator[Entry]:
        try:
            guarded = self._guarded(ref)
            yield from self._walk(self._deadline(), guarded) if recursive else self._rows(LIST, ByRef(guarded))
        except (errors.Encrypted, errors.NotFound) as error:
            if (pin := self._pin_behind(ref, error)) is None:
                raise
            yield from self._unlock(pin).ls(recursive)

    def _walk(self, deadline: Deadline, ref: str, path: str = "", depth: int = 0) -> Generator[Entry]:
        if depth > MAX_TREE_DEPTH:
            raise errors.Refused(f"{path[:200]!r}: over {MAX_TREE_DEPTH} nested directories")
        entries: Iterator[Entry] = self._calls.rows(deadline, LIST, ByRef(ref))
        while (entry := next(entries, None)) is not None:
            yield entry._replace(name=path + entry.name)
            if entry.type == "directory":
                if isinstance(entries, ResponseStream):  # the node would not wait while a large subdirectory is listed
                    entries = iter(list(entries))
                yield from self._walk(deadline, str(entry.cid), f"{path}{entry.name}/", depth + 1)

    def buckets(self) -> ResponseStream[Bucket, None]:
        """Stream all buckets, ordered by name."""
        return self._rows(LIST_BUCKETS, ByRef(SCHEME))

    def pins(self, *, pattern: str | None = None) -> ResponseStream[PinRow, None]:
        """Stream all pins, or those whose names match the glob `pattern`, newest first."""
        pins = self._rows(PINS, None) if pattern is None else self._pages(PageRequest(PAGE_ROWS, pattern=pattern))
        return ResponseStream(_as(PinRow, pins))

    def names(self, *, pattern: str | None = None) -> ResponseStream[Listed, None]:
        """Stream the newest version of each name, and all unnamed pins, newest first."""
        return ResponseStream(_as(Listed, self._pages(PageRequest(PAGE_ROWS, newest=True, pattern=pattern))))

    def complete(self, start: str) -> list[str]:
        """Return up to a thousand names that begin with `start`, plus the last such name.

        The common prefix of the result is therefore that of all matching names.
        """
        return list(self._call(PAGE, PageRequest(MAX_PAGE, begins=start)).names)

    def history(self, name: str) -> ResponseStream[Listed, None]:
        """Stream the versions of a name, newest first, then its restorable removed versions. Raises NotFound."""
        def source() -> Generator[Listed]:
            has_rows = False
            for is_removed in (False, True):
                for row in _as(Listed, self._pages(PageRequest(PAGE_ROWS, name=name, removed=is_removed))):
                    has_rows = True
                    yield row
            if not has_rows:
                with contextlib.suppress(errors.NotFound):
                    next(self.versions(name), None)  # raises Unavailable if only absent members could know the name
                raise errors.NotFound(f"no pin is called {name[:200]!r}, and no removed one can be restored")

        return ResponseStream(source())

    def removed(self, *, pattern: str | None = None) -> ResponseStream[Listed, None]:
        """Stream the removed names that can be restored, most recently removed first.

        Each row is the newest removed version of its name. `pattern` filters the names by a glob. Objects in
        buckets are not included.
        """
        return ResponseStream(_as(Listed, self._pages(PageRequest(PAGE_ROWS, pattern=pattern, removed=True))))

    def _pages(self, request: PageRequest) -> Iterator[ListedPin]:
        """Yield the rows of successive pages."""
        deadline = self._deadline()
        while True:
            page = self._calls.call(deadline, PAGE, request)
            yield from page.pins
            if page.next is None:
                return
            request = request._replace(limit=MAX_PAGE, after=page.next)

    def versions(self, name: str) -> ResponseStream[Version, None]:
        """Stream the pins of a name, newest first, with the data that each shares with its predecessor.

        Raises NotFound.
        """
        return self._rows(VERSIONS, ByName(name))

    def stat(self, ref: Ref) -> Stat:
        """Return information about a root or a path inside it. An encrypted root needs no key, unless by its link."""
        ref = ref_text(ref)
        if is_link(ref):
            return self._encrypted(ref).stat()
        try:
            return self._call(STAT, ByRef(self._guarded(ref)))
        except (errors.Encrypted, errors.NotFound) as error:
            pin = self._pin_behind(ref, error)
        if pin is None:
            return self._call(STATOBJECT, ByRef(ref))
        return self._unlock(pin).stat() if pin.path else pin.stat(self._calls, self._deadline())

    def room(self) -> Room:
        """Return the cluster's used and free space, and the space still taken by removed files."""
        return self._call(ROOM, None)

    def explain(self, ref: Ref) -> ResponseStream[Placement, Explanation]:
        """Stream the intended and actual placement of each block. `.end` is the summary."""
        return self._rows(EXPLAIN, ByRef(self._node_ref(ref)))

    def remove(
        self, ref: Ref, *, keep_last: int = 0, older_than_s: float = 0, dry_run: bool = False, patterns: bool = False,
        recursive: bool = False, if_version: str | None = None,
    ) -> list[Removed]:
        """Remove all versions of a name (returned newest first), a path in one, all pins of a CID, or an object.

        The `keep_last` newest versions are kept, and so are those last stored less than `older_than_s` ago. Both spare
        tagged ones. With `patterns`, a REF that matches no name is tried as a glob, such as `logs/*`. With `recursive`,
        it is a folder: a name with all names below it, or `s3://BUCKET/PREFIX/`. Raises NotFound, and Changed if the
        name's newest version is not `if_version`.
        """
        node_ref = self._node_ref(ref)
        if not (keep_last or older_than_s or dry_run or recursive or if_version):
            try:
                return self._call(UNPIN, ByRef(node_ref)).removed
            except (errors.NotFound, errors.Unavailable):
                if not (patterns and is_pattern(node_ref)):
                    raise
        request = RemoveRequest(
            node_ref, int(keep_last), float(older_than_s), bool(dry_run), bool(patterns), bool(recursive), if_version
        )
        return list(self._rows(REMOVE, request))

    def rename(self, name: str, to: str, *, replace: bool = False, dry_run: bool = False) -> Renamed:
        """Move all versions of a name, or of each name in a folder, with their dates, tags, expiry and redundancy.

        If `to` ends with a slash, a name moves into that folder. If it exists, Refused is raised, unless `replace` is
        set: its own versions then become the earlier ones. Raises NotFound.
        """
        return self._call(RENAME, RenameRequest(name, to, bool(replace), dry_run=bool(dry_run)))

    def snapshot(self, bucket: str) -> Snapshot:
        """Pin a bucket's current contents as a directory named `BUCKET@DATE`. No data is copied.

        Raises NotFound, and Refused if a key is not a valid path or an object has SSE-S3 or SSE-KMS.
        """
        return self._call(SNAPSHOT, ByBucket(bucket))

    def restore(self, ref: Ref, *, dry_run: bool = False, patterns: bool = False) -> list[Restored]:
        """Undo `remove` while the blocks still exist, and replicate those that are under-replicated.

        For a name, all versions that its last removal has taken come back. With `patterns`, a REF that matches no name
        is tried as a glob over removed names (see `removed`). Raises NotFound if nothing was removed or blocks are
        gone, the latter only after all other names are restored, and TooFewNodes.
        """
        node_ref, deadline = self._node_ref(ref), self._deadline()
        try:
            return self._restore(deadline, node_ref, dry_run)
        except (errors.NotFound, errors.Unavailable):
            removed = (
                [row for row in self.removed(pattern=node_ref) if row.name] if patterns and is_pattern(node_ref) else []
            )
            if not removed:
                raise
        restored: list[Restored] = []
        failures: list[errors.P2pfsError] = []
        for row in removed:
            try:
                restored += self._restore(deadline, row.name, dry_run)
            except (errors.NotFound, errors.Unavailable) as error:  # other names may still have their blocks
                failures.append(error)
        if failures:
            raise type(failures[0])(
                f"{len(removed) - len(failures)} of {len(removed)} names were restored; first failure: {failures[0]}"
            )
        return restored

    def _restore(self, deadline: Deadline, ref: str, dry_run: bool) -> list[Restored]:
        if dry_run:
            return [Restored(pin.cid, pin.name) for pin in self._pages(PageRequest(PAGE_ROWS, ref=ref, removed=True))]
        return self._calls.call(deadline, RESTORE, ByRef(ref)).restored


def _as[Row: (PinRow, Listed)](shape: type[Row], pins: Iterable[ListedPin]) -> Generator[Row]:
    fields = attrgetter(*shape._fields)
    for pin in pins:
        yield shape._make(fields(pin))
