"""Tells whether a bucket is public, and refuses a policy that its public access block forbids."""

from __future__ import annotations

from p2pfs.core.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3.auth import policies


def is_public(bucket: BucketInfo) -> bool:
    """Return whether the bucket has a non-private ACL or a public policy."""
    return bool(bucket.acl) or policies.is_public(bucket.policy)


def check_policy(bucket: BucketInfo, policy: str) -> None:
    """Check a new, valid policy. The update depends on `block`. Raises S3Error."""
    if bucket.block.get("BlockPublicPolicy") and policies.is_public(policy):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public policies")
