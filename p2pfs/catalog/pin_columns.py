"""Converts between pins and the rows of the catalog's table."""

import functools
from typing import Any

from p2pfs import errors
from p2pfs.catalog.history import History
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import DIGEST_BYTES, Pin, record_digest
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding

FIELDS = ", ".join(Pin._fields)
COLUMNS = f"{FIELDS}, serial, position, bucket, digest"
"""The last four follow from the others."""
PLACEHOLDERS = ", ".join("?" for _ in COLUMNS.split(","))
_parse_notes = functools.lru_cache(64)(PinNotes.parse)  # most pins have the same


def row_of(pin: Pin, partition: int, digest: int) -> tuple[object, ...]:
    """Return the values of COLUMNS."""
    texts = (field and str(field) for field in (pin.coding, pin.notes, pin.history))
    return pin.cid.encode(), *pin[1:-3], *texts, pin.serial, pin.position, partition, digest.to_bytes(DIGEST_BYTES)


def intact_pin(row: tuple[Any, ...]) -> Pin | None:
    """Return the record in a row that begins with FIELDS and `digest`, or None if it does not match the digest."""
    cid, name, size, sha256, replicas, blocks, created, stamp, origin, removed, expires = row[:11]
    coding, notes, history, digest = row[11:15]
    try:
        pin = Pin(
            CID.decode(cid), name, size, sha256, replicas, blocks, created, stamp, origin, bool(removed), expires,
            None if coding is None else Coding.parse(coding), None if notes is None else _parse_notes(notes),
            None if history is None else History.parse(history),
        )
        return pin if removed in (0, 1) and record_digest(pin).to_bytes(DIGEST_BYTES) == digest else None
    except (errors.BadCid, errors.ProtocolError, TypeError, UnicodeEncodeError):  # damage can change a column's type
        return None
