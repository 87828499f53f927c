"""Decides what becomes of a write by an access key that may not overwrite."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from p2pfs.core.buckets import seals
from p2pfs.core.master_keys import wrapping
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.rows import BucketInfo, Object

_PER_WRITE = frozenset(("seq", "at", "id", "is_null", "upload", "blocks", "replicas", "coding", "lock"))
"""The fields in which two writes of the same object may differ. `lock` is compared apart: a bucket may add one."""


def find_repeated(bucket: BucketInfo, new: Object, latest: Object | None, older: Iterable[Object]) -> Object | None:
    """Return the current version if `new` only repeats it, as a client's retry does, or None if `new` replaces nothing.

    Otherwise raise S3Error AccessDenied. `older` yields the key's noncurrent versions.
    """
    if latest is None:
        # While versioning is suspended, a write also replaces a `null` version behind a delete marker.
        if bucket.versioning != "Suspended" or not any(it.is_null and it.cid for it in older):
            return None
    elif _is_same(new, latest):
        return latest
    raise S3Error("AccessDenied", "This access key has the role backup, which cannot overwrite an object", Key=new.key)


def _is_same(new: Object, latest: Object) -> bool:
    return new.lock.items() <= latest.lock.items() and _compared(new) == _compared(latest)


def _compared(obj: Object) -> dict[str, Any]:
    fields = vars(obj) | dict.fromkeys(_PER_WRITE)
    if seals.is_managed(obj.seal):  # each write has its own data key, so the ETag and checksums stand for the content
        fields |= {"cid": None, "seal": obj.seal | dict.fromkeys(wrapping.FIELDS)}
    return fields
