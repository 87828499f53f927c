"""Restricts an access key that is limited to a prefix, or that has the role `backup`.

Both list what stays allowed, so an action that is added later is denied.
"""

from __future__ import annotations

import contextlib

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3.auth.policy_actions import LISTINGS
from p2pfs.gateway.s3.auth.policy_context import AccessCheck

PREFIX_BUCKET_ACTIONS = frozenset((
    "ListAllMyBuckets", "GetBucketLocation", "GetBucketVersioning", "GetBucketObjectLockConfiguration",
    "GetEncryptionConfiguration",
))
"""Clients need these to use a bucket, and they tell nothing about other prefixes."""
BACKUP_ACTIONS = frozenset((
    "PutObject", "AbortMultipartUpload",
    "CreateBucket", "PutBucketOwnershipControls", "PutBucketObjectLockConfiguration", "PutBucketVersioning",
))
"""The actions of the role `store` that `backup` has too. `store` has the last three only as inputs of CreateBucket."""
UPLOAD_INPUTS = {
    "PutObjectAcl": "acl", "PutObjectTagging": "tagging", "PutObjectRetention": "retention",
    "PutObjectLegalHold": "legal-hold",
}
"""Actions that an upload may include, each with the subresource that applies it to an existing object instead."""


def denial(check: AccessCheck, right: Right) -> S3Error | None:
    """Return the error if a limit of the access key forbids what its role and its buckets would allow, or None."""
    request = check.request
    if request.key_prefix and not _is_within(check, request.key_prefix):
        return _outside_error(check, request.key_prefix)
    if request.is_write_once and right is not Right.READ and not _only_adds(check):
        return S3Error("AccessDenied", "This access key has the role backup, which cannot delete or change anything")
    return None


def _is_within(check: AccessCheck, prefix: str) -> bool:
    if check.key:
        return check.key.startswith(prefix)
    if check.action in LISTINGS:  # one that starts above the prefix is narrowed: `authorization.narrow_listing`
        requested = check.request.query.get("prefix", "")
        return requested.startswith(prefix) or prefix.startswith(requested)
    return check.action in PREFIX_BUCKET_ACTIONS


def _outside_error(check: AccessCheck, prefix: str) -> S3Error:
    """Return AccessDenied, except to two probes of rclone and mc, which would give up on `bucket/prefix`."""
    if check.request.method == "HEAD" and check.key and prefix.startswith(f"{check.key}/"):
        return S3Error("NoSuchKey", Key=check.key)  # whether or not there is such an object, as in a listing
    if check.action == "CreateBucket":
        with contextlib.suppress(S3Error):
            return S3Error("BucketAlreadyOwnedByYou", BucketName=check.request.backend.bucket(check.bucket).name)
    return S3Error("AccessDenied", f"This access key is for objects with the prefix {prefix} only")


def _only_adds(check: AccessCheck) -> bool:
    if check.action in UPLOAD_INPUTS:
        return UPLOAD_INPUTS[check.action] not in check.request.query
    return check.action in BACKUP_ACTIONS
