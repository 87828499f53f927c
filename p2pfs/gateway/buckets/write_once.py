"""Refuses an overwrite by an access key with the role `backup`, unless it only repeats the current version."""

from __future__ import annotations

from typing import Any

from p2pfs.core.buckets import encryption
from p2pfs.core.buckets.rows import Object
from p2pfs.core.buckets.transactions import ALL_VERSIONS, KeyState
from p2pfs.core.master_keys import wrapping
from p2pfs.gateway.buckets.error_codes import S3Error

_PER_WRITE = frozenset(("at", "id", "is_null", "upload", "blocks", "replicas", "coding", "lock"))
"""The fields in which two writes of the same object may differ. `lock` is compared apart: a bucket may add one."""


def find_repeated(state: KeyState, new: Object) -> Object | None:
    """Return the current version if `new` only repeats it, as a client's retry does, or None if `new` replaces nothing.

    Otherwise raise S3Error AccessDenied.
    """
    if state.current is None:
        # While versioning is suspended, a write also replaces a `null` version behind a delete marker.
        if state.bucket.versioning != "Suspended" or not any(it.is_null and it.cid for it in state.older(ALL_VERSIONS)):
            return None
    elif _is_same(new, state.current):
        return state.current
    raise S3Error("AccessDenied", "This access key has the role backup, which cannot overwrite an object", Key=new.key)


def _is_same(new: Object, latest: Object) -> bool:
    return new.lock.items() <= latest.lock.items() and _compared(new) == _compared(latest)


def _compared(obj: Object) -> dict[str, Any]:
    if encryption.is_managed(obj.encryption):
        # Each write has its own data key, so the ETag and checksums stand for the content.
        obj = obj.replace(cid="", encryption=obj.encryption | dict.fromkeys(wrapping.FIELDS))
    return obj.json_fields() | dict.fromkeys(_PER_WRITE)
