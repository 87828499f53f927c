"""Checks and compares the rows of a source, which may be hostile."""

from collections.abc import Mapping
from typing import Any

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, BucketInfo, Object, dump_value
from p2pfs.ledger.rows import MAX_VALUE_BYTES, Row, value_of
from p2pfs.restore import ledger_merge
from p2pfs.restore.pin_rows import PIN, pin_of, pin_row

LEDGER_KINDS = (BUCKET, *KEY_KINDS, *VERSION_KINDS)
"""The kinds that a source shows."""
REDUNDANCY_FIELDS = ("replicas", "coding")
LOCAL_FIELDS = (*REDUNDANCY_FIELDS, "arrived", "since", "was", "confined_until")
"""The fields that each cluster has for itself."""
LOCAL_BYTES = 256
MAX_SIZE = 1 << 50
MAX_DATE_MS = 253_402_300_799_999
"""The end of the year 9999. Later dates cannot be shown."""
MAX_PARTS = 10_000


def source_fields(value: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that are equal at the source and the mirror."""
    return {name: it for name, it in value.items() if name not in LOCAL_FIELDS}


def is_same(one: Row | None, other: Row | None) -> bool:
    """Return whether two rows differ only in local fields. A tombstone is the same as no row."""
    return source_fields(value_of(one) if one else {}) == source_fields(value_of(other) if other else {})


def checked(row: Row) -> Row:
    """Return a row without local fields. Raises Malformed unless this cluster can store, list and serve it."""
    if row.value is None:
        return row
    kind, value = row.row_key.kind, source_fields(ledger_merge.parse_value(row))
    row = row._replace(value=(text := dump_value(value)))
    if len(text) > MAX_VALUE_BYTES - LOCAL_BYTES:
        raise errors.Malformed(f"its metadata takes {len(text)} bytes; the limit is {MAX_VALUE_BYTES - LOCAL_BYTES}")
    if kind == PIN:
        pin = pin_of(row)
        is_valid, dates = pin_row(pin).row_key == row.row_key, [1000 * pin.created, pin.expires or 0]
        is_valid &= is_same(pin_row(pin), row)
    else:
        ledger_merge.check(row)
        is_valid = _is_version(value) if kind in VERSION_KINDS else kind in LEDGER_KINDS and "cid" not in value
        is_valid &= kind != BUCKET or _is_bucket(value)
        dates = [value.get("at", 0), value.get("lock", {}).get("until", 0) if kind in VERSION_KINDS else 0]
    if not is_valid or value.get("size", 0) > MAX_SIZE:
        raise errors.Malformed("it has invalid fields")
    if not all(0 <= it <= MAX_DATE_MS for it in dates):
        raise errors.Malformed("it has an impossible date")
    return row


def _has_types(record: type[BucketInfo | Object], value: Mapping[str, Any]) -> bool:
    return all(type(it) is type(getattr(record, name, it)) for name, it in value.items())


def _is_bucket(value: Mapping[str, Any]) -> bool:
    return _has_types(BucketInfo, value) and type(value.get("encryption", {}).get("key", "")) is str


def _is_version(value: Mapping[str, Any]) -> bool:
    if not _has_types(Object, value) or not value["at"]:
        return False
    texts = [it for name in ("headers", "meta", "tags", "sums") for it in value.get(name, {}).values()]
    runs = [it if type(it) is list else [it, 1] for it in value.get("parts", ())]
    numbers = [value.get("seal", {}).get("size", 0), *(it for run in runs for it in run)]
    return (
        all(type(it) is str for it in (*texts, *value.get("part_sums", ())))
        and all(it.isprintable() for it in value.values() if type(it) is str)
        and all(type(it) is int and 0 <= it <= MAX_SIZE for it in numbers)
        and all(len(run) == 2 for run in runs) and sum(count for _, count in runs) <= MAX_PARTS
    )


def standby_settings(settings: Mapping[str, Any]) -> str:
    """Return the row of a mirrored bucket: private, and with only the settings that reading needs."""
    kept = {name: settings[name] for name in ("at", "versioning", "tags", "lock") if name in settings}
    return dump_value(kept | {"block": {"IgnorePublicAcls": True}})
