"""The ledger rows that create or delete a bucket, and put or delete an object.

The current version of an object is a row of kind `object`. Older versions and delete markers are rows of kind
`version`, newest first. The S3 gateway writes the same rows (`gateway/buckets/backend.py`); a test compares the
two.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

from p2pfs.core.buckets import object_lock
from p2pfs.core.meta.ledger import ABSENT, Row, RowKey, Txn, value_of

BUCKET, OBJECT, VERSION, PART = "bucket", "object", "version", "part"
PARITY = "parity"
"""The kind of the row with a bucket's parity setting, `K+M` or `off`. A bucket without one has DEFAULT_PARITY."""
DEFAULT_PARITY = "default"
LOCKED_SETTINGS: dict[str, Any] = {"versioning": "Enabled", "lock": {"is_on": True}}
"""The settings of a bucket that is created with Object Lock."""
Rows = list[tuple[RowKey, str | None]]
OlderVersions = Callable[[], Iterable[Row]]
"""Yields a key's `version` rows, newest first. There may be very many, so they are read lazily."""


def creation(name: str, settings: str) -> Txn:
    """Return the transaction that creates a bucket with these JSON settings, unless it exists."""
    row_key = RowKey(BUCKET, "", name)
    return Txn(((row_key, settings),), ((row_key, ABSENT),))


def deletion(name: str, seq: int) -> Txn:
    """Return the transaction that deletes a bucket if it is empty and its row has this `seq`."""
    row_key = RowKey(BUCKET, "", name)
    return Txn(((row_key, None),), ((row_key, seq),), ((OBJECT, name), (VERSION, name)))


def admin_settings(settings: dict[str, Any], may_create: bool = True) -> list[str]:
    """Return the names of the settings because of which only an admin may delete a bucket.

    For a caller who may create buckets, those that it could have chosen at creation do not count.
    """
    exempt = {"at"}
    if may_create:
        exempt |= {"ownership", *(LOCKED_SETTINGS if settings.get("lock") == LOCKED_SETTINGS["lock"] else ())}
    return [name for name, value in settings.items() if value and name not in exempt]


def parity_row_key(bucket: str) -> RowKey:
    """Return the key of the row with a bucket's parity setting."""
    return RowKey(PARITY, bucket)


def put_rows(bucket: Row, key: str, current: Row | None, older: OlderVersions, value: dict[str, Any]) -> Rows:
    """Return the rows that make `value` the current version of a key."""
    settings = value_of(bucket)
    name, versioning = bucket.row_key.key, settings.get("versioning", "")
    rows: Rows = [
        (
            RowKey(OBJECT, name, key),
            _with_version_id(versioning, current, older, object_lock.with_default_lock(settings, value)),
        )
    ]
    if current is not None and _is_retained(versioning, current):
        rows.append(_as_noncurrent(current))
    return rows + _drop_null_version(versioning, current, older)


def delete_rows(bucket: Row, key: str, current: Row | None, older: OlderVersions, at_ms: int) -> Rows:
    """Return the rows that delete a key, or that add a delete marker in a versioned bucket."""
    name, versioning = bucket.row_key.key, value_of(bucket).get("versioning", "")
    rows: Rows = [] if current is None else [(current.row_key, None)]
    if not versioning:
        return rows
    marker = _with_version_id(versioning, current, older, {"at": at_ms})
    rows += _drop_null_version(versioning, current, older)
    rows.append((RowKey(VERSION, name, key, -json.loads(marker)["id"]), marker))
    if current is not None and _is_retained(versioning, current):
        rows.append(_as_noncurrent(current))
    return rows


def _with_version_id(versioning: str, current: Row | None, older: OlderVersions, value: dict[str, Any]) -> str:
    """Encode `value` with a version id larger than all earlier ones, regardless of the clocks."""
    last = current or (next(iter(older()), None) if versioning else None)
    min_id = 0 if last is None else value_of(last)["id"] + 1
    fields = {**value, "id": max(value["at"] * 1000, min_id), "is_null": versioning != "Enabled"}
    return json.dumps(
        {name: field for name, field in fields.items() if field not in ("", 0, {}, [])}, separators=(",", ":")
    )


def _as_noncurrent(current: Row) -> tuple[RowKey, str | None]:
    return current.row_key._replace(kind=VERSION, version=-value_of(current)["id"]), current.value


def _is_retained(versioning: str, current: Row) -> bool:
    return versioning == "Enabled" or (versioning == "Suspended" and not value_of(current).get("is_null"))


def _drop_null_version(versioning: str, current: Row | None, older: OlderVersions) -> Rows:
    """Return the rows that delete the old `null` version when a new one is written: a key has at most one."""
    if versioning != "Suspended" or (current is not None and value_of(current).get("is_null")):
        return []
    null = next((row for row in older() if value_of(row).get("is_null")), None)
    return [] if null is None else [(null.row_key, None)]
