"""Fuzz targets for what a mirror receives from its source."""

from p2pfs import errors
from p2pfs.ledger.rows import Row
from p2pfs.mirror.source_rows import checked
from p2pfs.protocol import wire


def parse_row(data: bytes) -> Row:
    """Check a row. Its first five fields are a line of JSON; the rest is its value, so that it needs no escapes."""
    fields, _, value = data.partition(b"\n")
    try:
        row = Row.from_wire([*wire.parse_json(fields, list), value.decode(errors="replace") or None])
    except errors.ProtocolError as error:  # `checked` itself must not raise this
        raise errors.Malformed(str(error)) from None
    return checked(row)


def check_row(row: Row) -> None:
    """An accepted row can be sent on, and a mirror of this mirror accepts it unchanged."""
    assert checked(Row.from_wire([*row.row_key, row.seq, row.value])) == row
