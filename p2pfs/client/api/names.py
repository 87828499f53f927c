"""The part of a client that knows what is stored, and what it is called."""

from __future__ import annotations

import glob
from collections.abc import Generator, Iterator
from typing import Any, TypeVar

from p2pfs import errors
from p2pfs.client.answers import (
    Bucket,
    Entry,
    Explanation,
    Listed,
    PinRow,
    Placement,
    Removed,
    Repinned,
    Restored,
    Room,
    Snapshot,
    Stat,
    Unpinned,
    Version,
)
from p2pfs.client.api.base import ClientBase
from p2pfs.client.arguments import Ref, checks_arguments, ref_text
from p2pfs.client.parsing import parse, parse_line
from p2pfs.client.rpc.calls import Answers
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.meta.buckets import SCHEME
from p2pfs.core.protocol import wire
from p2pfs.crypt import is_link

FIRST_PAGE, PAGE = 100, 1000
"""Rows that are asked for at once: who looks at a long list sees its beginning without waiting."""
Row = TypeVar("Row", bound=tuple[Any, ...])


def is_pattern(ref: str) -> bool:
    """May it be a shell's pattern, if it is no name?"""
    return not {*"*?["}.isdisjoint(ref)


@checks_arguments
class NamesApi(ClientBase):
    """Pins, versions, directories, buckets."""

    def ls(self, ref: Ref) -> Answers[Entry, bytes]:
        """The entries of a directory, as they come. Raises UsageError when it is none.

        `s3://BUCKET/PREFIX`: the objects whose keys begin so, by their whole keys.
        """
        ref = ref_text(ref)
        if ref == SCHEME:
            raise errors.UsageError(f"{SCHEME} are all buckets: buckets() lists them")
        if is_link(ref):
            return Answers(self._sealed(ref).ls())
        return self._calls.rows(self._deadline(), Entry, "LIST", ref)

    def buckets(self) -> Answers[Bucket, bytes]:
        """All buckets by name, as they come."""
        return self._calls.rows(self._deadline(), Bucket, "LIST", SCHEME)

    def pins(self, *, pattern: str | None = None) -> Answers[PinRow, Any]:
        """All pins, newest first, as they come; with a shell's `pattern` those whose names it fits."""
        if pattern is None:
            return self._calls.rows(self._deadline(), PinRow, "PINS")
        return Answers(self._pages(PinRow, {"pattern": pattern}))

    def names(self, *, pattern: str | None = None) -> Answers[Listed, None]:
        """Each name once, by its newest version, the newest first, as they come; what has no name, too."""
        return Answers(self._pages(Listed, {"newest": True, "pattern": pattern}))

    def complete(self, start: str) -> list[str]:
        """Names that begin so: up to a thousand, and the last one. What these all begin with, all names do."""
        # An older node knows the pattern alone, and answers with pins.
        wish = {"limit": PAGE, "begins": start, "newest": True, "pattern": f"{glob.escape(start)}*"}
        answer = wire.parse_json(self._calls.body(self._deadline(), "PAGE", wire.dump_json(wish)), dict)
        names, pins = answer.get("names"), answer.get("pins", [])
        if names is None and isinstance(pins, list):
            return [parse(Listed, row).name for row in pins]
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            raise errors.ProtocolError("an answer to PAGE has no names")
        return names

    def history(self, name: str) -> Answers[Listed, None]:
        """The versions of a name, newest first; then those that were removed and can be restored. Raises NotFound."""
        def source() -> Generator[Listed, None, None]:
            is_any = False
            for wish in ({"name": name}, {"name": name, "removed": True}):
                for row in self._pages(Listed, wish):
                    if (row.until is not None) == ("removed" in wish):  # older nodes know no removed ones
                        is_any = True
                        yield row
            if not is_any:
                raise errors.NotFound(f"no pin is called {name[:200]!r}, and none was that can be restored")

        return Answers(source())

    def removed(self, *, pattern: str | None = None) -> Answers[Listed, None]:
        """The names that are gone and can be restored, as they come, what was removed last first.

        Each by the version that `restore` brings back first; with a shell's `pattern` those that it fits. Objects in
        buckets are not among them.
        """
        return Answers(self._removed({"pattern": pattern}))

    def _removed(self, wish: dict[str, Any]) -> Generator[Listed, None, None]:
        for row in self._pages(Listed, {**wish, "removed": True}):
            if row.until is None:
                raise errors.UnknownVerb("the node is of an older version, which lists no removed names; upgrade it")
            yield row

    def _pages(self, shape: type[Row], wish: dict[str, Any]) -> Generator[Row, None, None]:
        """The rows of PAGE, one page after the other."""
        deadline, after, limit = self._deadline(), None, FIRST_PAGE
        while True:
            body = wire.dump_json({"limit": limit, "after": after, **wish})
            answer = wire.parse_json(self._calls.body(deadline, "PAGE", body), dict)
            rows, after = answer.get("pins"), answer.get("next")
            if not isinstance(rows, list):
                raise errors.ProtocolError("an answer to PAGE has no pins")
            for row in rows:
                if wish.get("pattern") is not None and "versions" not in row:
                    raise errors.UnknownVerb("the node is of an older version, which knows no patterns; upgrade it")
                yield parse(shape, row)
            if after is None:
                return
            limit = PAGE

    def versions(self, name: str) -> Answers[Version, bytes]:
        """The pins of one name, newest first, as they come, with what each shares with the one before it.

        Raises NotFound.
        """
        return self._calls.rows(self._deadline(), Version, "VERSIONS", name)

    def stat(self, ref: Ref) -> Stat:
        """Figures of a root, or of something inside it."""
        ref = ref_text(ref)
        if is_link(ref):
            return self._sealed(ref).stat()
        return parse(Stat, self._calls.object(self._deadline(), "STAT", ref))

    def room(self) -> Room:
        """How much is used and free in the cluster, and what removed files still hold."""
        try:
            return parse(Room, self._calls.object(self._deadline(), "ROOM", "cluster"))
        except errors.UnknownVerb:
            raise errors.UnknownVerb("the node is of an older version without ROOM; upgrade it") from None

    def explain(self, ref: Ref) -> Answers[Placement, Explanation]:
        """Where each block should be and is: iterate over the placements; `.end` is what they add up to."""
        return self._calls.explain(self._deadline(), self._held(ref))

    def remove(
        self, ref: Ref, *, keep_last: int = 0, older_than_s: float = 0, dry_run: bool = False, patterns: bool = False
    ) -> list[Removed]:
        """Remove a name with all its versions, all pins of a CID, or an object; of a name the newest version is first.

        All but the `keep_last` newest versions, and only those that were stored at least `older_than_s` ago. With
        `patterns` a REF that nothing is called may be a shell's pattern: `logs/*` are all names that begin so.
        Raises NotFound.
        """
        held = self._held(ref)
        if not (keep_last or older_than_s or dry_run):
            try:
                return parse(Unpinned, self._calls.object(self._deadline(), "UNPIN", held)).removed
            except errors.NotFound:
                if not (patterns and is_pattern(held)):
                    raise
        wish = {
            "ref": held, "keep_last": int(keep_last), "older_than_s": float(older_than_s), "dry_run": bool(dry_run),
            "patterns": bool(patterns),
        }
        return list(self._rows(Removed, "REMOVE", wish))

    def _rows(self, shape: type[Row], verb: str, wish: dict[str, Any]) -> Iterator[Row]:
        """The JSON lines of a verb that takes its options as JSON."""
        try:
            for part in self._calls.stream(self._deadline(), verb, body=wire.dump_json(wish)):
                yield from (parse_line(shape, line) for line in part.splitlines())
        except errors.UnknownVerb:
            raise errors.UnknownVerb(f"the node is of an older version without {verb}; upgrade it") from None

    def snapshot(self, bucket: str) -> Snapshot:
        """Pin all that is in a bucket now as a directory, called `BUCKET@DATE`; nothing is copied.

        Raises NotFound, and Refused where a key cannot be a path.
        """
        return self._calls.parts(self._deadline(), Snapshot, "SNAPSHOT", bucket).end

    def restore(self, ref: Ref, *, dry_run: bool = False, patterns: bool = False) -> list[Restored]:
        """Undo `remove`, as long as the blocks are kept; what has too few copies is copied.

        Of a name the newest removed version. With `patterns` a REF that nothing was called may be a shell's pattern for
        names that are gone, see `removed`. Raises NotFound when blocks are not kept, after all other names are back, or
        when nothing was removed; and TooFewNodes.
        """
        held, deadline = self._held(ref), self._deadline()
        try:
            if dry_run:
                return [Restored(row.cid, row.name) for row in self._removed({"ref": held})]
            return self._restore(deadline, held)
        except errors.NotFound:
            gone = [row for row in self.removed(pattern=held) if row.name] if patterns and is_pattern(held) else []
            if not gone:
                raise
        if dry_run:
            return [Restored(row.cid, row.name) for row in gone]
        back: list[Restored] = []
        lost: list[errors.NotFound] = []
        for row in gone:
            try:
                back += self._restore(deadline, row.name)
            except errors.NotFound as error:  # this one's blocks are gone; those of the others may be there
                lost.append(error)
        if lost:
            raise errors.NotFound(f"{len(back)} of {len(gone)} names are back; the first of the others: {lost[0]}")
        return back

    def _restore(self, deadline: Deadline, ref: str) -> list[Restored]:
        return self._calls.parts(deadline, Repinned, "RESTORE", ref).end.restored
