"""The write of an access key with the role `backup`, which may repeat the current version but not replace it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfs.core.buckets import encryption, object_lock, transactions
from p2pfs.core.buckets.object_lock import COMPLIANCE, Lock
from p2pfs.core.buckets.rows import Object
from p2pfs.core.buckets.transactions import ALL_VERSIONS, Change, KeyState
from p2pfs.core.master_keys import wrapping
from p2pfs.crypt import part_binding
from p2pfs.s3_formats.error_codes import S3Error

RETRY_MS = 60_000
"""A repeat within this time is a client's retry, and does not make the object younger."""
_PER_WRITE = frozenset((
    "at", "id", "foreign_id", "is_null", "upload", "blocks", "replicas", "coding", "lock", "arrived", "since",
))
"""The fields in which two writes of the same object may differ."""


def put(state: KeyState, new: Object, confirmed_ms: Callable[[], int | None]) -> Change:
    """Add `new`, or renew the age and the lock of the current version if `new` repeats it. Raises AccessDenied.

    A repeat adds no version, since enough of those would make a lifecycle rule delete the earlier ones.
    """
    bucket, current = state.bucket, state.current
    if current is None:
        # While versioning is suspended, a write also replaces a `null` version behind a delete marker.
        if bucket.versioning != "Suspended" or not any(it.is_null and it.cid for it in state.older(ALL_VERSIONS)):
            return transactions.put(state, new)
    elif _compared(new) == _compared(current):
        at_ms = new.at if new.at > current.at + RETRY_MS else current.at
        wanted = object_lock.with_default_retention(bucket.lock, new.lock, at_ms)
        renewed = current.replace(at=at_ms, lock=_at_least(current.lock, wanted, confirmed_ms))
        rows: transactions.Rows = [] if renewed == current else [(current.row_key(bucket.name), renewed.value())]
        return Change(state.transaction(rows), renewed)
    raise S3Error("AccessDenied", "The role of this access key cannot overwrite an object", Key=new.key)


def _at_least(lock: Lock, wanted: Lock, confirmed_ms: Callable[[], int | None]) -> dict[str, Any]:
    """Return a lock that protects as `lock` and `wanted` do. Raises AccessDenied if that takes another mode."""
    hold = {"hold": True} if wanted.get("hold") else {}
    if "mode" not in wanted or (lock.get("mode") in (wanted["mode"], COMPLIANCE) and lock["until"] >= wanted["until"]):
        return {**lock, **hold}
    if not object_lock.may_change_lock(lock, wanted, confirmed_ms(), may_bypass=False):
        raise S3Error("AccessDenied", "The role of this access key cannot change the mode of a lock")
    return {**lock, **hold, "mode": wanted["mode"], "until": wanted["until"]}


def _compared(obj: Object) -> dict[str, Any]:
    if encryption.is_managed(obj.encryption):
        # Each write has its own data key, so the ETag and checksums stand for the content.
        obj = obj.replace(cid="", encryption=obj.encryption | dict.fromkeys(wrapping.FIELDS + part_binding.FIELDS))
    return obj.json_fields() | dict.fromkeys(_PER_WRITE)
