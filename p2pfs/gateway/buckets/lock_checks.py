"""Refuses what Object Lock forbids, with the errors of S3."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.rows import BucketInfo


def check_bucket(bucket: BucketInfo, lock: Mapping[str, Any]) -> None:
    """Raise S3Error InvalidRequest if a lock is requested in a bucket without Object Lock."""
    if lock and not bucket.lock:
        raise S3Error("InvalidRequest", "Bucket is missing Object Lock Configuration")


def denied(text: str, confirmed_ms: int | None) -> S3Error:
    """Return the AccessDenied error for a lock violation, with a hint if the cluster time is unconfirmed."""
    unconfirmed = "; no retention ends while the time is not confirmed, see p2pfs-cli status"
    return S3Error("AccessDenied", text + unconfirmed if confirmed_ms is None else text)
