"""Authorizes S3 requests.

An access key's role grants permissions. ACLs and the bucket policy grant more, also to anonymous callers. A Deny in the
policy overrides all of them.
"""

from __future__ import annotations

from dataclasses import replace

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.s3 import acls, lock_documents, policies
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.policy_actions import BUCKET_CHANGES
from p2pfs.gateway.s3.policy_context import Check, decide_for, upload_tags
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.rows import Bucket, Object

OF_BUCKET = {
    "ListBucket": "READ", "ListBucketVersions": "READ", "ListBucketMultipartUploads": "READ",
    "PutObject": "WRITE", "DeleteObject": "WRITE", "AbortMultipartUpload": "WRITE",
}
"""The actions that a bucket ACL can allow, each with the ACL permission that it needs."""
OF_OBJECT = frozenset(("GetObject", "GetObjectVersion"))
"""The actions that READ in an object ACL allows."""
EXPECTED_OWNER = "x-amz-expected-bucket-owner"
OF_VERSIONS = frozenset((
    "GetObject", "GetObjectAcl", "GetObjectAttributes", "GetObjectTagging", "PutObjectAcl", "PutObjectTagging",
    "DeleteObject", "DeleteObjectTagging",
))
"""These actions have a different name when the request specifies a version."""
OF_ROLES = BUCKET_CHANGES | {"ListAllMyBuckets"}
"""Only a role can allow these actions, never a policy or an ACL."""
BY_NAME = frozenset(("BypassGovernanceRetention", "PutObjectLegalHold"))
"""These actions can lift object locks, so they need the admin role or an Allow that lists them without a wildcard."""
ON_POLICY = frozenset(("GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"))
"""A policy cannot deny these actions to an admin key, since a bad policy could then not be undone."""


def need(request: S3Request, right: Right, action: str, bucket: str, key: str = "", version_id: str = "") -> None:
    """Check one permission. `right` is what a role needs for it. Raises S3Error.

    A Deny takes effect on every gateway within a second of being written.
    """
    if request.headers.get(EXPECTED_OWNER, acls.OWNER_ID) != acls.OWNER_ID:
        raise S3Error("AccessDenied", f"{EXPECTED_OWNER}: the owner of all buckets is {acls.OWNER_ID}")
    _authorize(_check(request, action, bucket, key, version_id), right)


def _check(request: S3Request, action: str, bucket: str, key: str, version_id: str) -> Check:
    if version_id and action in OF_VERSIONS:
        action = action.replace("Object", "ObjectVersion")
    return Check(request, action, bucket, key, version_id)


def _authorize(check: Check, right: Right) -> None:
    request, action = check.request, check.action
    lacking = request.lack(right, check.bucket)
    if lacking is None:
        is_exempt = not check.bucket or (action in ON_POLICY and request.may(Right.ADMINISTER))
        if not is_exempt and _decide(check, request.backend.policy(check.bucket)) is False:
            raise S3Error("AccessDenied", f"The bucket's policy denies s3:{action}")
        return
    by_name = right is Right.ADMINISTER
    if action in OF_ROLES or (by_name and action not in BY_NAME):
        raise lacking
    if not _is_granted(check, request.backend.bucket(check.bucket), by_name):
        raise S3Error("AccessDenied", f"s3:{action} is not allowed. {lacking.message}")


def authorize_inputs(request: S3Request, action: str) -> None:
    """Check the permissions that a request needs in addition to that of its operation, `action`. Raises S3Error.

    An input without effect, such as a private ACL, needs none.
    """
    headers = request.headers
    if action == "PutObject":
        if acls.of_headers(headers):
            need(request, Right.STORE, "PutObjectAcl", request.bucket, request.key)
        if upload_tags(headers):
            need(request, Right.STORE, "PutObjectTagging", request.bucket, request.key)
        if lock_documents.MODE in headers or lock_documents.UNTIL in headers:
            need(request, Right.STORE, "PutObjectRetention", request.bucket, request.key)
        if headers.get(lock_documents.HOLD, "OFF") != "OFF":
            need(request, Right.STORE, "PutObjectLegalHold", request.bucket, request.key)
    elif action == "GetObjectAttributes":
        need(request, Right.READ, "GetObject", request.bucket, request.key, request.query.get("versionId", ""))
    elif action == "CreateBucket":
        if acls.of_headers(headers):
            need(request, Right.ADMINISTER, "PutBucketAcl", request.bucket)
        if "x-amz-object-ownership" in headers:
            need(request, Right.STORE, "PutBucketOwnershipControls", request.bucket)
        if headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
            need(request, Right.STORE, "PutBucketObjectLockConfiguration", request.bucket)
            need(request, Right.STORE, "PutBucketVersioning", request.bucket)
    elif action == "DeleteBucket":
        _authorize_loss_of_settings(request, request.backend.bucket(request.bucket))


def authorize_copied_tags(request: S3Request, bucket: str, source: Object, version_id: str) -> None:
    """Authorize a copy that keeps the tags of `source` in `bucket`. `version_id` is as requested. Raises S3Error."""
    if source.tags:
        need(request, Right.READ, "GetObjectTagging", bucket, source.key, version_id)
        for action in ("PutObject", "PutObjectTagging"):  # conditions on the new tags apply to both
            _authorize(Check(request, action, request.bucket, request.key, tags=source.tags), Right.STORE)


def may_bypass_governance(request: S3Request, key: str, version_id: str) -> bool:
    """Return whether the request asks to bypass GOVERNANCE retention on this version and is permitted to."""
    if request.headers.get(lock_documents.BYPASS, "").lower() != "true":
        return False
    try:
        need(request, Right.ADMINISTER, "BypassGovernanceRetention", request.bucket, key, version_id)
    except S3Error as error:
        if error.code != "AccessDenied":
            raise
        return False
    return True


def redact(request: S3Request, found: Object) -> Object:
    """Return the object without the tags, retention and legal hold that a Deny hides from the caller of GetObject.

    Amazon S3 also hides them when nothing allows them. We do not, because released versions showed them to every
    reader.
    """
    if not (found.tags or found.lock) or not (policy := request.backend.policy(request.bucket)):
        return found
    version_id = request.query.get("versionId", "")

    def may(action: str) -> bool:
        return _decide(_check(request, action, request.bucket, request.key, version_id), policy) is not False

    return found.but(tags=found.tags if found.tags and may("GetObjectTagging") else {}, lock={
        name: value for name, value in found.lock.items()
        if may("GetObjectLegalHold" if name == "hold" else "GetObjectRetention")
    })


def _authorize_loss_of_settings(request: S3Request, bucket: Bucket) -> None:
    """Deleting a bucket removes its settings, so the caller must be allowed to remove them."""
    is_admin = request.lack(Right.ADMINISTER, bucket.name) is None
    if bucket.quota and (not is_admin or request.only_bucket):
        raise S3Error("AccessDenied", "Deleting a bucket with a quota requires an admin key for all buckets")
    if is_admin:
        return
    plain = Bucket(bucket.name, bucket.seq, bucket.at)
    if not request.only_bucket:  # exempt the settings that such a key could have chosen in CreateBucket
        plain = replace(plain, ownership=bucket.ownership)
        if bucket.lock == {"is_on": True}:
            plain = replace(plain, lock=bucket.lock, versioning=bucket.versioning)
    if settings := [name for name, value in vars(bucket).items() if value != getattr(plain, name)]:
        raise S3Error("AccessDenied", f"Deleting a bucket with settings ({', '.join(settings)}) needs the role admin")


def need_some(request: S3Request, right: Right) -> None:
    """Reject the request early if the caller cannot have this right on any key. Each key is checked later."""
    bucket, lacking = request.backend.bucket(request.bucket), request.lack(right, request.bucket)
    if lacking is not None and not bucket.acl and not bucket.policy:
        raise lacking


def _is_granted(check: Check, bucket: Bucket, by_name: bool = False) -> bool:
    """Return whether the bucket policy or an ACL allows the action to a caller whose role does not."""
    said = _decide_grant(check, bucket, by_name)
    if said is not None or bucket.block.get("IgnorePublicAcls"):
        return bool(said)
    request, action = check.request, check.action
    if action in OF_OBJECT:
        return acls.allows(_object_acl(check, bucket), "READ", bool(request.whose))
    if action in ("PutObjectAcl", "PutObjectTagging") and request.query.keys().isdisjoint(("acl", "tagging")):
        action = "PutObject"  # these are inputs of an upload, and in Amazon S3 the writer owns the new object
    return action in OF_BUCKET and acls.allows(bucket.acl, OF_BUCKET[action], bool(request.whose))


def _object_acl(check: Check, bucket: Bucket) -> str:
    """Return the object's ACL. For a missing object, raise S3Error only if the caller may list its key."""
    try:
        return check.request.backend.object(bucket.name, check.key, check.version_id).acl
    except S3Error:
        if _is_granted(Check(check.request, "ListBucket", bucket.name, prefix=check.key), bucket):
            raise
        return ""


def _decide(check: Check, policy: str, by_name: bool = False) -> bool | None:
    if not policy:
        return None
    request = check.request
    return decide_for(request.wsgi, policy, request.whose, check.action, check.resource, check.value, by_name)


def _decide_grant(check: Check, bucket: Bucket, by_name: bool = False) -> bool | None:
    """Like `_decide`, with the public access block applied."""
    said = _decide(check, bucket.policy, by_name)
    is_restricted = bucket.block.get("RestrictPublicBuckets") and not check.request.whose
    return None if said and is_restricted and policies.is_public(bucket.policy) else said


def opening(request: S3Request, bucket: Bucket, acl: str) -> str:
    """Check that the request may set this ACL on what it writes, and return the ACL. Raises S3Error.

    Making something public needs the admin role, unless the bucket's ACL or policy shows that an admin intends it.
    """
    if not acl:
        return acl
    if bucket.ownership == "BucketOwnerEnforced":
        raise S3Error("AccessControlListNotSupported", "The bucket has no ACLs")
    if bucket.block.get("BlockPublicAcls"):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public ACLs")
    if not (bucket.acl or request.lack(Right.ADMINISTER, bucket.name) is None or _policy_permits_acl(request, bucket)):
        raise S3Error("AccessDenied", "A public ACL needs the role admin, unless the bucket's ACL or policy is public "
                                      "for this key")
    return acl


def _policy_permits_acl(request: S3Request, bucket: Bucket) -> bool:
    if not request.key:
        return False
    check = _check(request, "PutObjectAcl", bucket.name, request.key, request.query.get("versionId", ""))
    return bool(_decide_grant(check, bucket)) or (
        not bucket.block.get("RestrictPublicBuckets") and policies.is_public_object(bucket.policy, check.resource)
    )
