"""Says which pins a client has encrypted, so that no node passes their ciphertext off as the content.

A pin is encrypted if its notes are. That needs no field in its record, and holds for all pins that have notes.
"""

from p2pfs import errors
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.reading.reader import Reader
from p2pfs.formats.crypt import directory_index, notes, root_header
from p2pfs.formats.crypt.segments import HEADER_BYTES
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID


def is_encrypted(pin: Pin | None) -> bool:
    """Return whether there is a pin, and a client has encrypted it."""
    return pin is not None and pin.notes is not None and notes.are_sealed(pin.notes.data)


def pins_of(catalog: ReplicatedCatalog, root: CID) -> list[Pin]:
    """Return the live pins of a root, or else the encrypted ones in the trash, whose CIDs can still be read."""
    if live := catalog.run(catalog.catalog.find_cid, root):
        return live
    return list(filter(is_encrypted, catalog.run(catalog.catalog.find_removed, cid=root)))


def notes_of_import(catalog: ReplicatedCatalog, reader: Reader, root: CID, type: str) -> PinNotes | None:
    """Return notes for the root of a CAR if it is known to be encrypted. A CAR has none of its own."""
    if known := next(filter(is_encrypted, pins_of(catalog, root)), None):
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
