"""Records when each access key was last used.

The time has a ledger row of its own, so that the key's row changes only when an operator changes it.
"""

from __future__ import annotations

import json

from p2pfs.core.ledger_merge import KEY_USE
from p2pfs.core.meta.ledger import ABSENT, Row, RowKey, Txn, value_of
from p2pfs.node.handlers.services import Services
from p2pfs.store.meta.ledger_reader import LedgerReader

RESOLUTION_MS = 3600 * 1000
"""A use within this time of the recorded one is not recorded."""


def use_row_key(access_key: str) -> RowKey:
    """Return the key of the row with an access key's last use."""
    return RowKey(KEY_USE, "", access_key)


def last_use_ms(reader: LedgerReader, key: Row) -> int | None:
    """Return the recorded last use of a key, or the one that it was imported with, or None."""
    value, row = value_of(key), reader.row(use_row_key(key.row_key.key))
    use = {} if row is None else value_of(row)
    # An older version removes a key without this row, which a later key of that name must not inherit.
    used: int | None = use.get("at") if use.get("created") == value["at"] else value.get("used")
    return used


def is_due(services: Services, used_ms: int | None) -> bool:
    """Return whether a use would be recorded now. A time in the future, from a wrong clock, is replaced too."""
    return used_ms is None or abs(services.clock.object_stamp_ms() - used_ms) >= RESOLUTION_MS


def record(services: Services, key: Row) -> None:
    """Record a use if it is due, unless the key is removed or another node records one meanwhile."""
    row_key = use_row_key(key.row_key.key)
    current, used_ms = services.raft_node.read(lambda reader: (reader.row(row_key), last_use_ms(reader, key)))
    if is_due(services, used_ms):
        value = json.dumps({"at": services.clock.object_stamp_ms(), "created": value_of(key)["at"]})
        seen = (key.row_key, key.seq), (row_key, ABSENT if current is None else current.seq)
        services.proposer.commit(Txn(((row_key, value),), seen))


def with_last_use(reader: LedgerReader, rows: list[Row]) -> list[Row]:
    """Return the rows of access keys for a backup, in which each carries its last use as `used`."""
    def convert(row: Row) -> Row:
        used_ms = last_use_ms(reader, row)
        return row if used_ms is None else row._replace(value=json.dumps({**value_of(row), "used": used_ms}))

    return list(map(convert, rows))
