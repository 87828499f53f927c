"""What the caller of a `get` allows, and what the notes of the stored version add to that."""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.local.origin import Origin
from p2pfs.pins.verbs import NOTES, ByRef, Notes
lazy from p2pfs.catalog.pin_notes import PinNotes


class GetOptions(NamedTuple):
    """The arguments of `Client.get`."""

    force: bool = False
    delete: bool = False
    dry_run: bool = False
    use_umask: bool = False
    on_assumed_private: Callable[[], object] | None = None
    only_adds: bool = False
    """For the update with which a plain get completes its target: no file that is there is replaced."""
    like: str | None = None
    """The path of a local file to take as the old version of a single file."""
    notes: Notes | None = None
    """What the node has said about the REF, if it was asked already."""

    def of_unscanned(self, private: Iterable[str] = ()) -> Origin:
        """Return the origin of objects or shared files, which say only whether they were private."""
        notes = SourceNotes(private=tuple(private), has_more_gaps=True)
        return Origin([notes], force=self.force, use_umask=self.use_umask, has_links=False)

    def find_origin(
        self, calls: Calls, ref: str, cid: CID | None, deadline: Deadline, unseal: Callable[[bytes], bytes] = bytes,
        path: Sequence[bytes] = (),
    ) -> Origin:
        """Ask for the notes of a REF that was resolved to `cid`. `unseal` and `path` are for encrypted content."""
        with contextlib.suppress(errors.Malformed):  # the notes of encrypted content cannot be read without its key
            found = self.notes or calls.call(deadline, NOTES, ByRef(ref))
            if cid in (None, found.cid):  # otherwise the name has just got another version
                notes = [SourceNotes.decode(unseal(PinNotes.parse(it).data)) for it in found.notes]
                base = [*(it.encode("utf-8", "surrogateescape") for it in found.path), *path]
                return self._origin(notes, base)
        return self._origin()

    def _origin(self, notes: Sequence[SourceNotes] = (), base: Sequence[bytes] = ()) -> Origin:
        on_assumed_private = None if self.dry_run else self.on_assumed_private
        return Origin(notes, base, force=self.force, use_umask=self.use_umask, on_assumed_private=on_assumed_private)
