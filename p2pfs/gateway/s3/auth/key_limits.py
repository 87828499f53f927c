"""What an access key allows by itself: its role, within its buckets and its prefix.

A prefix and the role `backup` list what stays allowed, so an action that is added later is denied.
"""

from __future__ import annotations

import contextlib
import re

from p2pfs.access.principal import Principal
from p2pfs.gateway.s3.auth.policy_context import AccessCheck
from p2pfs.protocol.rights import RESTIC, Right
from p2pfs.s3_formats.access.policies import LISTINGS
from p2pfs.s3_formats.error_codes import S3Error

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
RESTIC_LOCK = re.compile(r"(?:^|/)locks/[0-9a-f]{64}\Z")


def role_denial(principal: Principal, right: Right, bucket: str) -> S3Error | None:
    """Return the error if the caller's role does not give it this right on the bucket, or None."""
    if principal.is_anonymous:
        return S3Error("AccessDenied", "Sign the request: p2pfs-cli s3 key new makes an access key")
    if not principal.may(right):
        return S3Error("AccessDenied", f"This access key has the role {principal.role}")
    if bucket and not principal.is_in_scope(bucket):
        scope = f"bucket{'s' * (len(principal.buckets) > 1)} {', '.join(principal.buckets)}"
        return S3Error("AccessDenied", f"This access key is for the {scope} only")
    return None


def denial(check: AccessCheck, right: Right) -> S3Error | None:
    """Return the error if the access key itself does not allow this, or None."""
    principal = check.request.principal
    if error := role_denial(principal, right, check.bucket):
        return error
    if principal.prefix and not _is_within(check, principal.prefix):
        return _outside_error(check, principal.prefix)
    if principal.is_write_once and right is not Right.READ and not (_only_adds(check) or _unlocks(check)):
        return S3Error("AccessDenied", (
            f"This access key has the role {principal.role}, which cannot delete or change anything"
            + (" but restic's locks" if principal.role == RESTIC else "")
        ))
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


def _unlocks(check: AccessCheck) -> bool:
    is_restic = check.request.principal.role == RESTIC
    return is_restic and check.action == "DeleteObject" and RESTIC_LOCK.search(check.key) is not None
