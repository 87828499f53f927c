"""The field `notes` of a pin (docs/internals/STORE.md#the-field-notes)."""

import binascii
import re
from collections.abc import Collection
from typing import NamedTuple

from p2pfs import errors
from p2pfs.cluster.hlc import MAX_STAMP
from p2pfs.formats.ipld.import_profile import CHUNKERS
from p2pfs.formats.source_notes import MAX_BYTES, SourceNotes

_CHUNKER = re.compile(r"[\w-]{1,20}")
"""Also those of later versions, whose records must be kept as they are."""


class PinNotes(NamedTuple):
    """What a version remembers of its store."""

    is_complete: bool
    """False if files were skipped, or kept changing."""
    data: bytes = b""
    """Encoded `SourceNotes`. Those of encrypted content are encrypted too."""
    chunker: str = CHUNKERS[0]
    """The next version of its name gets the same, so that the two can share blocks."""
    sequence: int = 0
    """Orders versions from before 0.11 that have the same date. It is 0 for the first."""

    def __str__(self) -> str:
        state = "complete" if self.is_complete else "partial"
        state += f"+{self.chunker}" * (self.chunker != CHUNKERS[0]) + f"@{self.sequence}" * bool(self.sequence)
        return f"{state},{binascii.b2a_base64(self.data, newline=False).decode('ascii')}" if self.data else state

    @classmethod
    def parse(cls, text: object) -> PinNotes:
        """The inverse of `str`. Raises ProtocolError."""
        state, _, data = text.partition(",") if isinstance(text, str) and text.isascii() else ("", "", "")
        state, _, sequence = state.partition("@")
        state, _, chunker = state.partition("+")
        try:
            notes = cls(state == "complete", binascii.a2b_base64(data), chunker or CHUNKERS[0], int(sequence or 0))
        except ValueError:
            notes = cls(True)
        is_in_range = len(notes.data) <= MAX_BYTES and 0 <= notes.sequence <= MAX_STAMP
        if str(notes) != text or not is_in_range or not _CHUNKER.fullmatch(notes.chunker):
            raise errors.ProtocolError(f"a catalog record's notes cannot be {ascii(text)[:60]}")
        return notes

    @classmethod
    def unscanned(cls, private: tuple[str, ...] = ()) -> PinNotes:
        """Return the notes of content that no store has scanned, such as an upload over HTTP."""
        return cls(True, SourceNotes(private=private, has_more_gaps=True).encode())

    def with_gaps(self, paths: Collection[str]) -> PinNotes:
        """Add what the node itself could not read. That happens only to unencrypted content. Raises Malformed."""
        return self._replace(is_complete=False, data=SourceNotes.decode(self.data).with_gaps(paths).encode())
