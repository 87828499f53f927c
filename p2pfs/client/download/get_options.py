"""What the caller of a `get` allows, and what the notes of the stored version add to that."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld.cid import CID
from p2pfs.core.json_records import decode
from p2pfs.core.meta.pin_notes import PinNotes
from p2pfs.core.source.notes import SourceNotes
from p2pfs.core.source.origin import Origin


class _Response(NamedTuple):
    cid: CID
    path: list[str]
    notes: list[str]


class GetOptions(NamedTuple):
    """The arguments of `Client.get`."""

    force: bool = False
    delete: bool = False
    dry_run: bool = False
    use_umask: bool = False
    only_adds: bool = False
    """For the update with which a plain get completes its target: no file that is there is replaced."""

    def without_notes(self, has_links: bool = True) -> Origin:
        """Return the origin of content that has no notes."""
        return Origin(force=self.force, use_umask=self.use_umask, has_links=has_links)

    def find_origin(
        self, calls: Calls, ref: str, cid: CID | None, deadline: Deadline, unseal: Callable[[bytes], bytes] = bytes,
        path: Sequence[bytes] = (),
    ) -> Origin:
        """Ask for the notes of a REF that was resolved to `cid`. `unseal` and `path` are for encrypted content."""
        # An older node has no notes, and those of encrypted content cannot be read without its key.
        with contextlib.suppress(errors.UnknownVerb, errors.Malformed):
            found = decode(_Response, calls.object(deadline, "NOTES", ref))
            if cid in (None, found.cid):  # otherwise the name has just got another version
                notes = [SourceNotes.decode(unseal(PinNotes.parse(it).data)) for it in found.notes]
                base = [*(it.encode("utf-8", "surrogateescape") for it in found.path), *path]
                return Origin(notes, base, force=self.force, use_umask=self.use_umask)
        return self.without_notes()
