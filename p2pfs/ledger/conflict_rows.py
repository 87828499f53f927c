"""Conflicts: acknowledged changes that existed only in a discarded history of the ledger.

They are rows of the surviving ledger, so every node reports them and keeps their blocks. A conflict has the bucket, key
and version of the row that it preserves, and the kind `conflict:HISTORY:KIND`, where HISTORY identifies the discarded
history. Its value is that row's value, or `{"removes": SEQ}` if the discarded history removed the row that change SEQ
wrote.
"""

import json

from p2pfs.ledger.rows import Row, RowKey

PREFIX = "conflict:"


def conflict_key(history: str, row_key: RowKey) -> RowKey:
    """Return the key of the conflict that preserves a row of that history."""
    return row_key._replace(kind=f"{PREFIX}{history}:{row_key.kind}")


def original_key(conflict: RowKey) -> RowKey:
    """Return the key of the preserved row: the inverse of `conflict_key`."""
    return conflict._replace(kind=conflict.kind.split(":", 2)[2])


def removal_value(seq: int) -> str:
    """Return the value of a conflict that records the removal of the row written at `seq`."""
    return json.dumps({"removes": seq})


def removed_seq(conflict: Row) -> int | None:
    """The inverse of `removal_value`; None if the conflict preserves a value."""
    seq: int | None = json.loads(conflict.value or "{}").get("removes")
    return seq
