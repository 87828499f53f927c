"""Authorizes S3 requests.

An access key's role grants permissions, within its buckets and its prefix. ACLs and the bucket policy grant more, also
to anonymous callers. A Deny in the policy overrides all of them. A session gets only what both its parent key and its
session policy allow.
"""

import contextlib
import re

from p2pfs.access.principal import Principal
from p2pfs.buckets.rows import BucketInfo, Object
from p2pfs.gateway.s3.paging import ListRequest
from p2pfs.gateway.s3.policy_context import AccessCheck, decide_for, session_allows, upload_tags
from p2pfs.gateway.s3.request import S3Request
from p2pfs.protocol.rights import RESTIC, Right
from p2pfs.s3_formats import object_lock_xml
from p2pfs.s3_formats.access import acls, policies, public_access
from p2pfs.s3_formats.access.policies import BUCKET_CHANGES, LISTINGS
from p2pfs.s3_formats.error_codes import S3Error

BUCKET_ACL_ACTIONS = {
    "ListBucket": "READ", "ListBucketVersions": "READ", "ListBucketMultipartUploads": "READ",
    "PutObject": "WRITE", "DeleteObject": "WRITE", "AbortMultipartUpload": "WRITE",
}
"""The actions that a bucket ACL can allow, each with the ACL permission that it needs."""
OBJECT_ACL_ACTIONS = frozenset(("GetObject", "GetObjectVersion"))
"""The actions that READ in an object ACL allows."""
EXPECTED_OWNER = "x-amz-expected-bucket-owner"
VERSIONED_ACTIONS = frozenset((
    "GetObject", "GetObjectAcl", "GetObjectAttributes", "GetObjectTagging", "PutObjectAcl", "PutObjectTagging",
    "DeleteObject", "DeleteObjectTagging",
))
"""These actions have a different name when the request specifies a version."""
ROLE_ONLY_ACTIONS = BUCKET_CHANGES | {"ListAllMyBuckets"}
"""Only a role can allow these actions, never a policy or an ACL."""
LOCK_BYPASS_ACTIONS = frozenset(("BypassGovernanceRetention", "PutObjectLegalHold"))
"""These actions can lift object locks, so they need the admin role or an Allow that lists them without a wildcard."""
POLICY_ACTIONS = frozenset(("GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"))
"""A policy cannot deny these actions to an admin key, since a bad policy could then not be undone."""


def authorize(request: S3Request, right: Right, action: str, bucket: str, key: str = "", version_id: str = "") -> None:
    """Check one permission. `right` is what a role needs for it. Raises S3Error."""
    if request.headers.get(EXPECTED_OWNER, acls.OWNER_ID) != acls.OWNER_ID:
        raise S3Error("AccessDenied", f"{EXPECTED_OWNER}: the owner of all buckets is {acls.OWNER_ID}")
    _enforce(_make_check(request, action, bucket, key, version_id), right)


def _make_check(request: S3Request, action: str, bucket: str, key: str, version_id: str) -> AccessCheck:
    if version_id and action in VERSIONED_ACTIONS:
        action = action.replace("Object", "ObjectVersion")
    return AccessCheck(request, action, bucket, key, version_id)


def _enforce(check: AccessCheck, right: Right) -> None:
    request, action = check.request, check.action
    if not session_allows(check):
        raise S3Error("AccessDenied", f"The session's policy does not allow s3:{action}")
    denial = key_denial(check, right)
    if denial is None:
        is_exempt = not check.bucket or (action in POLICY_ACTIONS and request.principal.may(Right.ADMINISTER))
        if not is_exempt and _decide(check, request.backend.policy(check.bucket)) is False:
            raise S3Error("AccessDenied", f"The bucket's policy denies s3:{action}")
        return
    explicit_only = right is Right.ADMINISTER
    if action in ROLE_ONLY_ACTIONS or (explicit_only and action not in LOCK_BYPASS_ACTIONS):
        raise denial
    if not _is_granted(check, request.backend.bucket(check.bucket), explicit_only):
        raise S3Error(denial.code, f"s3:{action} is not allowed. {denial.message}")


def authorize_inputs(request: S3Request, action: str) -> None:
    """Check the permissions that a request needs in addition to that of its operation, `action`. Raises S3Error.

    An input without effect, such as a private ACL, needs none. Whether an upload overwrites is known only when it is
    committed, so a caller who may not do that gets a backend that refuses it.
    """
    headers = request.headers
    if action == "PutObject":
        if not may_overwrite(request):
            request.backend = request.backend.without_overwrites()
        if acls.from_headers(headers):
            authorize(request, Right.STORE, "PutObjectAcl", request.bucket, request.key)
        if upload_tags(headers):
            authorize(request, Right.STORE, "PutObjectTagging", request.bucket, request.key)
        if object_lock_xml.MODE in headers or object_lock_xml.UNTIL in headers:
            authorize(request, Right.STORE, "PutObjectRetention", request.bucket, request.key)
        if headers.get(object_lock_xml.HOLD, "OFF") != "OFF":
            authorize(request, Right.STORE, "PutObjectLegalHold", request.bucket, request.key)
    elif action == "GetObjectAttributes":
        authorize(request, Right.READ, "GetObject", request.bucket, request.key, request.query.get("versionId", ""))
    elif action == "CreateBucket":
        if acls.from_headers(headers):
            authorize(request, Right.ADMINISTER, "PutBucketAcl", request.bucket)
        if "x-amz-object-ownership" in headers:
            authorize(request, Right.STORE, "PutBucketOwnershipControls", request.bucket)
        if headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
            authorize(request, Right.STORE, "PutBucketObjectLockConfiguration", request.bucket)
            authorize(request, Right.STORE, "PutBucketVersioning", request.bucket)
    elif action == "DeleteBucket":
        _authorize_bucket_deletion(request, request.backend.bucket(request.bucket))


def may_overwrite(request: S3Request) -> bool:
    """Return whether the caller's upload may replace an object."""
    return not request.principal.is_write_once or _policy_allows(request, "DeleteObject")


def authorize_upload_change(request: S3Request, upload: Object) -> None:
    """Check that the caller may add parts to a multipart upload, complete it or abort it. Raises S3Error."""
    is_foreign = request.principal.is_write_once and upload.initiator != request.principal.access_key
    if is_foreign and not _policy_allows(request, "AbortMultipartUpload"):
        role = request.principal.role
        raise S3Error("AccessDenied", f"This access key has the role {role}, and another key started this upload")


def narrow_listing(request: S3Request, action: str, params: ListRequest) -> ListRequest:
    """Limit a listing that starts above the access key's prefix to that prefix, unless the bucket grants it all."""
    bound = listing_bound(request, action, params.prefix)
    return params._replace(within=bound) if bound else params


def listing_bound(request: S3Request, action: str, prefix: str) -> str:
    """Return the prefix to which `narrow_listing` limits a listing, or an empty string."""
    is_whole = prefix.startswith(request.principal.prefix) or _is_granted(
        AccessCheck(request, action, request.bucket), request.backend.bucket(request.bucket)
    )
    return "" if is_whole else request.principal.prefix


def _is_admin(request: S3Request, bucket: BucketInfo) -> bool:
    return role_denial(request.principal, Right.ADMINISTER, bucket.name) is None


def _policy_allows(request: S3Request, action: str) -> bool:
    check = AccessCheck(request, action, request.bucket, request.key)
    return bool(_decide(check, request.backend.policy(request.bucket)))


def authorize_copied_tags(request: S3Request, bucket: str, source: Object, version_id: str) -> None:
    """Authorize a copy that keeps the tags of `source` in `bucket`. `version_id` is as requested. Raises S3Error."""
    if source.tags:
        authorize(request, Right.READ, "GetObjectTagging", bucket, source.key, version_id)
        for action in ("PutObject", "PutObjectTagging"):  # conditions on the new tags apply to both
            _enforce(AccessCheck(request, action, request.bucket, request.key, tags=source.tags), Right.STORE)


def may_bypass_governance(request: S3Request, key: str, version_id: str) -> bool:
    """Return whether the request asks to bypass GOVERNANCE retention on this version and is permitted to."""
    if request.headers.get(object_lock_xml.BYPASS, "").lower() != "true":
        return False
    try:
        authorize(request, Right.ADMINISTER, "BypassGovernanceRetention", request.bucket, key, version_id)
    except S3Error as error:
        if error.code != "AccessDenied":
            raise
        return False
    return True


def redact(request: S3Request, obj: Object) -> Object:
    """Return the object without the tags, retention and legal hold that a Deny hides from the caller of GetObject.

    Amazon S3 also hides them when nothing allows them. We do that only for session policies, because released versions
    showed them to every reader.
    """
    if not (obj.tags or obj.lock):
        return obj
    policy = request.backend.policy(request.bucket)
    if not (policy or request.principal.policy):
        return obj
    version_id = request.query.get("versionId", "")

    def may(action: str) -> bool:
        check = _make_check(request, action, request.bucket, request.key, version_id)
        return session_allows(check) and _decide(check, policy) is not False

    return obj.replace(tags=obj.tags if obj.tags and may("GetObjectTagging") else {}, lock={
        name: value for name, value in obj.lock.items()
        if may("GetObjectLegalHold" if name == "hold" else "GetObjectRetention")
    })


def _authorize_bucket_deletion(request: S3Request, bucket: BucketInfo) -> None:
    """Deleting a bucket removes its settings, so the caller must be allowed to remove them."""
    is_admin = _is_admin(request, bucket)
    if bucket.quota and (not is_admin or request.principal.buckets):
        raise S3Error("AccessDenied", "Deleting a bucket with a quota requires an admin key for all buckets")
    if is_admin:
        return
    if settings := bucket.admin_settings(may_create=not request.principal.buckets):
        raise S3Error("AccessDenied", f"Deleting a bucket with settings ({', '.join(settings)}) needs the role admin")


def precheck(request: S3Request, right: Right) -> None:
    """Reject the request early if the caller cannot have this right on any key. Each key is checked later."""
    bucket = request.backend.bucket(request.bucket)
    denial = role_denial(request.principal, right, request.bucket)
    if denial is not None and not bucket.acl and not bucket.policy:
        raise denial


def _is_granted(check: AccessCheck, bucket: BucketInfo, explicit_only: bool = False) -> bool:
    """Return whether the bucket policy or an ACL allows the action to a caller whose role does not."""
    decision = _decide_grant(check, bucket, explicit_only)
    if decision is not None or bucket.block.get("IgnorePublicAcls"):
        return bool(decision)
    request, action = check.request, check.action
    if action in OBJECT_ACL_ACTIONS:
        is_open = acls.allows(_object_acl(check, bucket), "READ", bool(request.principal.access_key))
        return is_open and public_access.honours_object_acls(bucket)
    if action in ("PutObjectAcl", "PutObjectTagging") and request.query.keys().isdisjoint(("acl", "tagging")):
        action = "PutObject"  # these are inputs of an upload, and in Amazon S3 the writer owns the new object
    return action in BUCKET_ACL_ACTIONS and acls.allows(
        bucket.acl, BUCKET_ACL_ACTIONS[action], bool(request.principal.access_key)
    )


def _object_acl(check: AccessCheck, bucket: BucketInfo) -> str:
    """Return the object's ACL. For a missing object, raise S3Error only if the caller may list its key."""
    try:
        return check.request.backend.object(bucket.name, check.key, check.version_id).acl
    except S3Error:
        if _is_granted(AccessCheck(check.request, "ListBucket", bucket.name, prefix=check.key), bucket):
            raise
        return ""


def _decide(check: AccessCheck, policy: str, explicit_only: bool = False) -> bool | None:
    if not policy:
        return None
    request = check.request
    return decide_for(
        request.wsgi, policy, request.principal.access_key, check.action, check.resource, check.value, explicit_only
    )


def _decide_grant(check: AccessCheck, bucket: BucketInfo, explicit_only: bool = False) -> bool | None:
    """Like `_decide`, with the public access block applied."""
    decision = _decide(check, bucket.policy, explicit_only)
    is_restricted = bucket.block.get("RestrictPublicBuckets") and not check.request.principal.access_key
    return None if decision and is_restricted and policies.is_public(bucket.policy) else decision


def authorize_acl(request: S3Request, bucket: BucketInfo, acl: str) -> str:
    """Check that the request may set this ACL on what it writes, and return the ACL. Raises S3Error.

    Making something public needs the admin role, unless the bucket's ACL or policy shows that an admin intends it.
    """
    if not acl:
        return acl
    if bucket.ownership == "BucketOwnerEnforced":
        raise S3Error("AccessControlListNotSupported", "The bucket has no ACLs")
    if bucket.block.get("BlockPublicAcls"):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public ACLs")
    if not (bucket.acl or _is_admin(request, bucket) or _policy_permits_acl(request, bucket)):
        raise S3Error("AccessDenied", "A public ACL needs the role admin, unless the bucket's ACL or policy is public "
                                      "for this key")
    return acl


def _policy_permits_acl(request: S3Request, bucket: BucketInfo) -> bool:
    if not request.key:
        return False
    check = _make_check(request, "PutObjectAcl", bucket.name, request.key, request.query.get("versionId", ""))
    return bool(_decide_grant(check, bucket)) or (
        not bucket.block.get("RestrictPublicBuckets") and policies.is_public_object(bucket.policy, check.resource)
    )


# --- what an access key allows by itself: its role, within its buckets and its prefix -------------------

# A prefix and the role `backup` list what stays allowed, so an action that is added later is denied.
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


def key_denial(check: AccessCheck, right: Right) -> S3Error | None:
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
    if check.action in LISTINGS:  # one that starts above the prefix is narrowed: `narrow_listing`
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
