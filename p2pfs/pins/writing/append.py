"""Adds bytes to the end of a name's newest version. The client sends only those, and the node joins the two."""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from p2pfs import errors
from p2pfs.base.name_locks import NameLocks
from p2pfs.catalog.decider import changed_meanwhile
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.content.reading.reader import Reader
from p2pfs.content.upload import Upload, Uploads
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.pins.overlaps import Inside
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.pins.writing.version_writer import Terms, VersionWriter, Written, until_accepted
from p2pfs.transfers.file_sources import add_stream
from p2pfs.transfers.intake import Intake, PiecesSource
from p2pfs.transfers.reuse import Reuse


@dataclass
class Appender:
    """Appends what an open upload has received. `tail` is its draft, and `intake_of` gives another upload buffers."""

    reader: Reader
    uploads: Uploads
    writer: VersionWriter
    editor: DirectoryEditor
    _locks: NameLocks = field(default_factory=NameLocks)

    def append(
        self, upload: Upload, intake_of: Callable[[Upload], Intake], caller: Caller, tail: Pin, terms: Terms
    ) -> Written:
        """Store the joined file as a new version. If another node was first, join again."""
        def attempt() -> Written | None:
            base = self.writer.newest(tail.name)
            based = terms._replace(base=base.position if base else NO_VERSION, is_append=True)
            if terms.base not in (None, based.base):
                raise changed_meanwhile(tail.name, terms.base)
            if base is None:
                return self.writer.try_add(upload, caller, tail, based)
            if base.is_encrypted:
                raise errors.Encrypted(f"{tail.name[:200]!r} is encrypted, so nothing can be appended to it")
            notes = _notes_of_joined(base, tail)
            with self._joined(upload, intake_of, base.cid, tail) as (joining, joined):
                return self.writer.try_add(joining, caller, joined._replace(notes=notes), based)

        with self._locks.hold([tail.name], upload.ingest.check):
            return until_accepted(attempt)

    def append_inside(
        self, upload: Upload, intake_of: Callable[[Upload], Intake], caller: Caller, tail: Pin, place: Inside,
        base: int | None,
    ) -> tuple[Written, Pin]:
        """Like `append`, for a file of a stored directory. Also returns the joined file."""
        joined = tail

        def drafts(directory: Pin) -> list[Pin]:
            nonlocal joined
            start = self.editor.overlaps.entry_at(place._replace(directory=directory))
            joined = tail
            if start is not None:
                _, joined = open_uploads.enter_context(self._joined(upload, intake_of, start, tail))
            return [joined]

        with contextlib.ExitStack() as open_uploads:
            written = self.editor.put(caller, place.directory.name, drafts, base, is_append=True)
        return written, joined

    @contextlib.contextmanager
    def _joined(
        self, upload: Upload, intake_of: Callable[[Upload], Intake], start: CID, tail: Pin
    ) -> Iterator[tuple[Upload, Pin]]:
        """Store `start` and the tail as one file, with the CID that a store of all of it would give."""
        self.uploads.stripes.loader.reads.note_read(start)
        kind, size, *_ = self.reader.entry(start)
        if kind != "file" or size is None:
            raise errors.UsageError(f"{tail.name[:200]!r} is a {kind}, and only a file can be appended to")
        profile = upload.ingest.profile
        with self.uploads.open_upload(upload.policy, chunker=profile.chunker, hash=profile.hash_name) as joining:
            stored = Reuse(joining, self.uploads.stripes.fetcher, self.reader, False, lambda cid: None)
            pieces = itertools.chain(stored.copy(start, 0, size), stored.copy(tail.cid, 0, tail.size))
            file = FileIngest(joining.ingest, tail.sha256 is not None)
            add_stream(file, PiecesSource(pieces), intake_of(joining))
            link, sha256 = file.finish()
            joining.finish()
            yield joining, tail._replace(cid=link.cid, size=link.size, sha256=sha256, blocks=joining.ingest.blocks)


def _notes_of_joined(base: Pin, tail: Pin) -> PinNotes | None:
    """The file is private if either part was, or if nobody knows."""
    if base.notes is None or tail.notes is None:
        return None
    private = SourceNotes.decode(base.notes.data).private + SourceNotes.decode(tail.notes.data).private
    is_complete = base.notes.is_complete and tail.notes.is_complete
    return tail.notes._replace(is_complete=is_complete, data=SourceNotes(private=private[:1]).encode())
