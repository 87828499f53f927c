"""Makes a new version of a stored directory in which some paths have changed."""

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.name_locks import NameLocks
from p2pfs.catalog.decider import changed_meanwhile
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.ingest import Ingest
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry, build_directory, check_name
from p2pfs.formats.ipld.directory_edit import Change, edit_tree
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.local.gitignore import decode_path
from p2pfs.pins.overlaps import Inside, Overlaps
from p2pfs.pins.stat_and_list import content_size
from p2pfs.pins.verbs import StoreOptions
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.version_writer import Terms, VersionWriter, Written, until_accepted


class Edit(NamedTuple):
    """What becomes of a directory."""

    changes: list[Change]
    notes: PinNotes | None
    expires: int | None = None
    """What is added must not vanish because an earlier version was stored with an expiry."""
    is_append: bool = False
    """Whether files have only grown."""

    @classmethod
    def of_rearranged(cls, directory: Pin, changes: list[Change]) -> Edit:
        """For changes that only remove or move entries. The directory keeps its expiry."""
        return cls(changes, _notes_after_moves(directory, changes), directory.expires)


@dataclass
class DirectoryEditor:
    """Edits directories. It works on the whole catalog, and checks the caller's limit itself."""

    fetcher: Fetcher
    reader: Reader
    stripes: StripeStore
    uploads: Uploads
    overlaps: Overlaps
    writer: VersionWriter
    _locks: NameLocks = field(default_factory=NameLocks)

    def places_of(self, names: Iterable[str]) -> dict[str, Inside]:
        """See `Overlaps.places_of`. The directory may have been stored while this node was away."""
        self.writer.freshness.catch_up()
        return self.overlaps.places_of(names)

    def check(self, caller: Caller, place: Inside, options: StoreOptions) -> None:
        """Refuse a store into a directory before its content is sent. Raises Forbidden, UsageError."""
        name = place.directory.name
        place.require_write(caller.limit)
        if place.directory.is_encrypted:
            raise errors.Refused(f"{name}/{place.path} lies inside the encrypted directory {name!r}; store that whole")
        for segment in place.segments:
            check_name(segment)
        given = {
            "keep": options.keep, "an expiry": options.expires_s, "replicas": options.replicas,
            "parity": options.parity, "a tag": options.tags,
        }
        if option := next((title for title, value in given.items() if value), None):
            raise errors.UsageError(
                f"{name}/{place.path} lies inside the stored directory {name!r}, so {option} would apply to all of "
                "that; leave it out, or choose another name"
            )

    def put(
        self, caller: Caller, name: str, drafts: Callable[[Pin], Sequence[Pin]], base: int | None,
        is_append: bool = False,
    ) -> Written:
        """Give the directory `name` the content of each draft, at the path that the draft's name has inside it.

        `drafts` gets the version that is being changed. `base` is the condition: the directory's version, or with
        NO_VERSION that none of the paths exists. The caller keeps the content's upload open.
        """
        def plan(directory: Pin) -> Edit:
            if base not in (None, NO_VERSION, directory.position):
                raise changed_meanwhile(name, base)
            changes, notes = list[Change](), directory.notes
            for draft in drafts(directory):
                place = Inside(directory, draft.name.removeprefix(f"{name}/"))
                if draft.is_encrypted:
                    raise errors.Refused("encrypted content cannot be part of a stored directory; choose another name")
                if base == NO_VERSION and self.overlaps.entry_at(place) is not None:
                    raise changed_meanwhile(draft.name, base)
                if self.overlaps.is_directory(draft):  # it replaces the one at its path, and is not merged into it
                    changes.append(Change(place.segments, None))
                changes.append(Change(place.segments, self.entry(draft.cid)))
                notes = notes and _with_notes_at(notes, place.path, draft.notes)
            return Edit(changes, notes, is_append=is_append)

        return self.edit(caller, name, plan)

    def remove(self, caller: Caller, place: Inside, seen: CID) -> None:
        """Make a version of the directory without an entry, if that is still as `seen`. Raises NotFound, Changed."""
        def plan(directory: Pin) -> Edit:
            if self._existing(place._replace(directory=directory)) != seen:
                raise errors.Changed(f"{place.path[:200]!r} was changed in the meantime, so nothing was removed")
            return Edit.of_rearranged(directory, [Change(place.segments, None)])

        self.edit(caller, place.directory.name, plan)

    def move(self, caller: Caller, source: Inside, target: Inside, replaces: bool, dry_run: bool) -> None:
        """Make a version of the directory in which an entry has another path. Raises NotFound, Refused."""
        def plan(directory: Pin) -> Edit:
            entry = self.entry(self._existing(source._replace(directory=directory)))
            changes = [Change(source.segments, None), Change(target.segments, entry)]
            if self.overlaps.entry_at(target._replace(directory=directory)) and not replaces:
                raise errors.Refused(f"{directory.name + '/' + target.path!r} already exists")
            return Edit.of_rearranged(directory, changes)

        source.require_write(caller.limit)
        for segment in target.segments:
            check_name(segment)
        if f"{target.path}/".startswith(f"{source.path}/"):
            raise errors.UsageError(f"{source.path[:200]!r} cannot be moved into itself")
        if dry_run:
            plan(source.directory)
        else:
            self.edit(caller, source.directory.name, plan)

    def _existing(self, place: Inside) -> CID:
        if (cid := self.overlaps.entry_at(place)) is None:
            raise errors.NotFound(f"the stored directory {place.directory.name!r} has no {place.path[:200]!r}")
        return cid

    def edit(self, caller: Caller, name: str, plan: Callable[[Pin], Edit]) -> Written:
        """Apply a plan to the newest version, and again to a newer one if another node was first."""
        caller.limit.require_write(name)
        with self._locks.hold([name], caller.check_awaited):  # those on this node would only undo each other's work
            return until_accepted(lambda: self._try(caller, name, plan))

    def _try(self, caller: Caller, name: str, plan: Callable[[Pin], Edit]) -> Written | None:
        base = self.writer.newest(name)
        if base is None:
            raise errors.NotFound(f"{name[:200]!r} has no version")
        if base.is_encrypted:
            raise errors.Encrypted.by_client(name)
        edit = plan(base)
        protection = Protection.of(base)
        if protection.map is not None:
            self.stripes.preload(protection.map)
        with self.uploads.open_upload(protection.policy) as upload:
            root = self._edited(upload.ingest, base.cid, edit.changes)
            blocks = upload.include(root)
            upload.finish()
            draft = Protection(protection.policy.replicas).apply(base)._replace(
                cid=root, size=content_size(self.fetcher.branch, root), sha256=None, blocks=blocks,
                notes=edit.notes, expires=edit.expires,
            )
            return self.writer.try_add(upload, caller, draft, Terms(base=base.position, is_append=edit.is_append))

    def entry(self, cid: CID) -> DirEntry:
        """Return stored content as a directory links to it."""
        if branch.is_plain(cid):
            return DirEntry(b"", cid, self.reader.entry(cid).size or 0)
        block = self.fetcher.branch(cid)
        return DirEntry(b"", cid, len(block) + sum(tsize for _, tsize in dag.children(cid, block)))

    def _edited(self, ingest: Ingest, root: CID, changes: list[Change]) -> CID:
        def encode(entries: list[DirEntry], attributes: bytes) -> tuple[DagLink, list[Block]]:
            link, blocks = build_directory(entries, ingest.profile, attributes)
            return link, list(blocks)

        def build(entries: list[DirEntry], attributes: bytes) -> DagLink:
            link, blocks = ingest.local.run(encode, entries, attributes)
            ingest.add_branches(blocks)
            return link

        edited = edit_tree(self.fetcher.branch, build, self.entry(root), changes)
        if edited is None:
            raise errors.UsageError("a change cannot remove the root; remove the pin")
        ingest.flush()
        return edited.cid


def _with_notes_at(outer: PinNotes, path: str, inner: PinNotes | None) -> PinNotes:
    """Add the notes of what was stored at a path to those of its directory. Without any, it counts as private."""
    added = SourceNotes(private=("",)) if inner is None else SourceNotes.decode(inner.data)
    data = SourceNotes.decode(outer.data).with_subtree(path, added).encode()
    return outer._replace(is_complete=outer.is_complete and (inner is None or inner.is_complete), data=data)


def _notes_after_moves(base: Pin, changes: list[Change]) -> PinNotes | None:
    """Keep what was private, also where it moves: that is a removal, and then an addition."""
    if base.notes is None:
        return None
    try:
        notes = SourceNotes(private=SourceNotes.decode(base.notes.data).private, has_more_gaps=True)
    except errors.Malformed:  # they are of a later version
        return None
    steps = ((decode_path(b"/".join(path)), entry) for path, entry in changes)
    for (source, removed), (target, added) in itertools.pairwise(steps):
        if removed is None and added is not None:
            notes = notes.with_move(source, target)
    return base.notes._replace(data=notes.encode())
