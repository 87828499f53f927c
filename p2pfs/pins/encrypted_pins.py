"""Says which roots a client has encrypted, so that no node passes their ciphertext off as the content."""

from p2pfs import errors
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.reading.reader import Reader
from p2pfs.formats.crypt import directory_index, notes, root_header
from p2pfs.formats.crypt.segments import HEADER_BYTES
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID

EXAMINED_NAMES = 4
"""Plain content may have thousands of names. Of ciphertext, only pins from before 0.11 lack the mark."""


def encrypted_pin_of(catalog: ReplicatedCatalog, root: CID) -> Pin | None:
    """Return a pin that marks a root as encrypted: a live one, or else one in the trash, whose CID is still read."""
    pins = catalog.run(catalog.catalog.some_pins_of, root, EXAMINED_NAMES)
    pins = pins or catalog.run(catalog.catalog.some_pins_of, root, EXAMINED_NAMES, True)
    return next((pin for pin in pins if pin.is_encrypted), None)


def notes_of_import(catalog: ReplicatedCatalog, reader: Reader, root: CID, type: str) -> PinNotes | None:
    """Return notes for the root of a CAR if it is known to be encrypted. A CAR has none of its own."""
    if known := encrypted_pin_of(catalog, root):
        return known.notes
    if type == "symlink":
        return None
    try:
        path = [directory_index.NAME.encode()] if type == "directory" else []
        stream = dag.resolve(reader.fetcher.branch, root, path)
        if (reader.entry(stream).size or 0) < HEADER_BYTES:
            return None
        header = b"".join(map(bytes, reader.stream(stream, 0, HEADER_BYTES)))
    except (errors.NotFound, errors.UsageError, errors.Malformed):  # it has no such file
        return None
    return PinNotes(True, notes.UNKNOWN) if root_header.link_of(root, header) else None
