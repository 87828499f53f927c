"""Buckets and objects in the ledger, for nodes: how one is named, and which rows a write or a removal comes to.

The newest version of an object is a row of the kind `object`; older ones, and marks of deletion, are `version`, newest
first. The S3 door writes the same rows (`gateway/s3/backend.py`; a test compares them).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from typing import Any

from p2pfs import errors
from p2pfs.core.meta import object_lock
from p2pfs.core.meta.ledger import MAX_KEY_BYTES, Row, RowKey

SCHEME = "s3://"
BUCKET, OBJECT, VERSION, PART = "bucket", "object", "version", "part"
_LABEL = "[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_NAME = re.compile(rf"(?=.{{3,63}}\Z){_LABEL}(?:\.{_LABEL})*")
_IPV4 = re.compile(r"[0-9]+(?:\.[0-9]+){3}")
Rows = list[tuple[RowKey, str | None]]
Older = Callable[[], Iterable[Row]]
"""Gives a key's rows of the kind `version`, newest first. There may be very many: only what is needed is read."""


def may_be_bucket(name: str) -> bool:
    """May a bucket be called so?"""
    return bool(_NAME.fullmatch(name)) and not _IPV4.fullmatch(name)


def split_name(name: str) -> tuple[str, str]:
    """Bucket and key of `s3://BUCKET/KEY`; the scheme may be left out. Raises UsageError for a key that is too long."""
    bucket, _, key = name.removeprefix(SCHEME).partition("/")
    if len(key.encode("utf-8", "surrogateescape")) > MAX_KEY_BYTES:
        raise errors.UsageError(f"a key has up to {MAX_KEY_BYTES} bytes")
    return bucket, key


def after_prefix(prefix: str) -> str | None:
    """The first text that is behind all which begin with the prefix, by their UTF-8 bytes; None: there is none."""
    while prefix:
        last, prefix = ord(prefix[-1]), prefix[:-1]
        if last < 0x10FFFF:
            return prefix + chr(0xE000 if last == 0xD7FF else last + 1)
    return None


def value_of(row: Row) -> dict[str, Any]:
    """What a row says."""
    found: dict[str, Any] = json.loads(row.value or "{}")
    return found


def written(bucket: Row, key: str, newest: Row | None, older: Older, value: dict[str, Any]) -> Rows:
    """The rows that make this the newest version of a key."""
    settings = value_of(bucket)
    name, versioning = bucket.place.key, settings.get("versioning", "")
    rows: Rows = [
        (RowKey(OBJECT, name, key), _numbered(versioning, newest, older, object_lock.by_default(settings, value)))
    ]
    if newest is not None and _is_kept(versioning, newest):
        rows.append(_put_behind(newest))
    return rows + _without_null(versioning, newest, older)


def removed(bucket: Row, key: str, newest: Row | None, older: Older, at_ms: int) -> Rows:
    """The rows that remove a key, or mark it as removed where the bucket keeps versions."""
    name, versioning = bucket.place.key, value_of(bucket).get("versioning", "")
    rows: Rows = [] if newest is None else [(newest.place, None)]
    if not versioning:
        return rows
    mark = _numbered(versioning, newest, older, {"at": at_ms})
    rows += _without_null(versioning, newest, older)
    rows.append((RowKey(VERSION, name, key, -json.loads(mark)["id"]), mark))
    if newest is not None and _is_kept(versioning, newest):
        rows.append(_put_behind(newest))
    return rows


def _numbered(versioning: str, newest: Row | None, older: Older, value: dict[str, Any]) -> str:
    """With an id that is larger than those before it, whatever the clocks say."""
    last = newest or (next(iter(older()), None) if versioning else None)
    least = 0 if last is None else value_of(last)["id"] + 1
    kept = {**value, "id": max(value["at"] * 1000, least), "is_null": versioning != "Enabled"}
    return json.dumps({name: it for name, it in kept.items() if it not in ("", 0, {}, [])}, separators=(",", ":"))


def _put_behind(newest: Row) -> tuple[RowKey, str | None]:
    return newest.place._replace(kind=VERSION, version=-value_of(newest)["id"]), newest.value


def _is_kept(versioning: str, newest: Row) -> bool:
    return versioning == "Enabled" or (versioning == "Suspended" and not value_of(newest).get("is_null"))


def _without_null(versioning: str, newest: Row | None, older: Older) -> Rows:
    """The version called `null` goes when there is to be another: there is one at most."""
    if versioning != "Suspended" or (newest is not None and value_of(newest).get("is_null")):
        return []
    null = next((row for row in older() if value_of(row).get("is_null")), None)
    return [] if null is None else [(null.place, None)]
