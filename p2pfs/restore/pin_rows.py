"""Pins in the form of ledger rows, as backups and mirrors keep them."""

import xxhash

from p2pfs import errors
from p2pfs.buckets.rows import dump_value
from p2pfs.catalog.pins import PARTITIONS, Pin, partition_of
from p2pfs.ledger.rows import Row, RowKey, value_of

PIN = "pin"
"""The kind under which a backup or a mirror has a record of the catalog."""
PIN_GROUPS = tuple(f"{number:02x}" for number in range(PARTITIONS))
"""A pin's row has its partition in place of a bucket. These are too short for a bucket's name."""


def pin_row(pin: Pin) -> Row:
    """Present a catalog record as a row, with its stamp as the sequence number."""
    fields = {name: it for name, it in pin.to_wire().items() if name not in ("name", "removed", "replicas", "coding")}
    version = distinct(pin.cid, pin.serial) if pin.serial else distinct(pin.cid)
    row_key = RowKey(PIN, PIN_GROUPS[partition_of(pin.key)], pin.name, version)
    return Row(row_key, pin.stamp, None if pin.removed else dump_value(fields))


def pin_of(row: Row) -> Pin:
    """The inverse of `pin_row`, with the row's redundancy. Raises Malformed."""
    try:
        return Pin.from_wire({"replicas": 1, **value_of(row), "name": row.row_key.key, "removed": False})
    except errors.ProtocolError as error:
        raise errors.Malformed(str(error)) from None


def distinct(*parts: object) -> int:
    """Return a row version that keeps the rows of one key apart."""
    return xxhash.xxh3_64_intdigest(" ".join(map(str, parts)).encode()) >> 1
