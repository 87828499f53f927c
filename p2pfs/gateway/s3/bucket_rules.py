"""The rules for combining a bucket's settings, which the S3 gateway and the HTTP API share. Checks raise S3Error."""

from __future__ import annotations

from dataclasses import replace

from p2pfs.core.buckets.transactions import LOCKED_SETTINGS
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.rows import BucketInfo
from p2pfs.gateway.s3.auth import policies


def with_lock(new: BucketInfo) -> BucketInfo:
    """Return a new bucket with Object Lock, which implies versioning."""
    return replace(new, **LOCKED_SETTINGS)


def is_public(bucket: BucketInfo) -> bool:
    """Return whether the bucket has a non-private ACL or a public policy."""
    return bool(bucket.acl) or policies.is_public(bucket.policy)


def check_versioning(bucket: BucketInfo, status: str) -> None:
    """Check a new versioning status. The update depends on `lock`."""
    if bucket.lock and status != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning cannot be suspended with Object Lock")


def check_lock(bucket: BucketInfo) -> None:
    """Check that Object Lock may be configured. The update depends on `versioning`."""
    if bucket.versioning != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning must be 'Enabled' on the bucket to apply Object Lock")


def check_policy(bucket: BucketInfo, policy: str) -> None:
    """Check a new, valid policy. The update depends on `block`."""
    if bucket.block.get("BlockPublicPolicy") and policies.is_public(policy):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public policies")
