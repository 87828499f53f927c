"""May who asks do that? An access key's role says what it may. ACLs and the bucket's policy allow more, also to those
who have no key; and a policy may forbid what a role allows.
"""

from __future__ import annotations

from dataclasses import replace

from p2pfs.core.rights import Right
from p2pfs.doors.s3 import acls, locking, policies
from p2pfs.doors.s3.asking import Asked
from p2pfs.doors.s3.refusals import S3Error
from p2pfs.doors.s3.rows import Bucket, Object

OF_BUCKET = {
    "ListBucket": "READ", "ListBucketVersions": "READ", "ListBucketMultipartUploads": "READ",
    "PutObject": "WRITE", "DeleteObject": "WRITE", "AbortMultipartUpload": "WRITE",
}
"""What a bucket's ACL allows who has this permission."""
OF_OBJECT = frozenset(("GetObject", "GetObjectVersion"))
"""What an object's allows who has READ."""
EXPECTED_OWNER = "x-amz-expected-bucket-owner"
OF_VERSIONS = frozenset((
    "GetObject", "GetObjectAcl", "GetObjectAttributes", "GetObjectTagging", "PutObjectAcl", "PutObjectTagging",
    "DeleteObject", "DeleteObjectTagging",
))
"""These have other names where a version is named."""
OF_ROLES = frozenset(("ListAllMyBuckets", "CreateBucket"))
"""No policy or ACL allows these, nor what takes the role admin."""
ON_POLICY = frozenset(("GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"))
"""No policy forbids these to who administers: else nobody could take it back."""


def need(asked: Asked, right: Right, action: str, bucket: str, key: str = "", version_id: str = "") -> None:
    """Go on only if who asks may do this there. Raises S3Error.

    A policy that forbids something holds at every door a second after it was written.
    """
    if asked.headers.get(EXPECTED_OWNER, acls.OWNER_ID) != acls.OWNER_ID:
        raise S3Error("AccessDenied", f"{EXPECTED_OWNER}: all buckets are of {acls.OWNER_ID}")
    if version_id and action in OF_VERSIONS:
        action = action.replace("Object", "ObjectVersion")
    lacking = asked.lack(right, bucket)
    if lacking is None:
        policy = asked.shelves.policy(bucket) if bucket and action not in ON_POLICY else ""
        if policy and _decide(asked, policy, action, bucket, key, version_id) is False:
            raise S3Error("AccessDenied", "The bucket's policy forbids this")
    elif action in OF_ROLES or right is Right.ADMINISTER or not _is_open(
        asked, asked.shelves.bucket(bucket), action, key, version_id
    ):
        raise lacking


def authorize_inputs(asked: Asked, action: str) -> None:
    """Check the permissions that a request needs in addition to that of its operation, `action`. Raises S3Error.

    An input without effect, such as a private ACL, needs none.
    """
    headers = asked.headers
    if action == "PutObject":
        if acls.of_headers(headers):
            _need_for_upload(asked, "PutObjectAcl")
        if headers.get("x-amz-tagging"):
            _need_for_upload(asked, "PutObjectTagging")
        if locking.MODE in headers or locking.UNTIL in headers:
            need(asked, Right.STORE, "PutObjectRetention", asked.bucket, asked.key)
        if headers.get(locking.HOLD, "OFF") != "OFF":
            need(asked, Right.STORE, "PutObjectLegalHold", asked.bucket, asked.key)
    elif action == "GetObjectAttributes":
        need(asked, Right.READ, "GetObject", asked.bucket, asked.key, asked.query.get("versionId", ""))
    elif action == "CreateBucket":
        if acls.of_headers(headers):
            need(asked, Right.ADMINISTER, "PutBucketAcl", asked.bucket)
        if "x-amz-object-ownership" in headers:
            need(asked, Right.STORE, "PutBucketOwnershipControls", asked.bucket)
        if headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
            need(asked, Right.STORE, "PutBucketObjectLockConfiguration", asked.bucket)
            need(asked, Right.STORE, "PutBucketVersioning", asked.bucket)
    elif action == "DeleteBucket":
        _authorize_loss_of_settings(asked, asked.shelves.bucket(asked.bucket))


def authorize_copied_tags(asked: Asked, bucket: str, source: Object, version_id: str) -> None:
    """For a copy that keeps the tags of `source` in `bucket`; `version_id` as the request names it. Raises S3Error."""
    if source.tags:
        need(asked, Right.READ, "GetObjectTagging", bucket, source.key, version_id)
        _need_for_upload(asked, "PutObjectTagging")


def may_bypass_governance(asked: Asked, key: str, version_id: str) -> bool:
    """Does the request ask to override a GOVERNANCE retention of this version, and is that permitted?"""
    return asked.headers.get(locking.BYPASS, "").lower() == "true" and _may(
        asked, Right.ADMINISTER, "BypassGovernanceRetention", key, version_id
    )


def redact(asked: Asked, found: Object) -> Object:
    """The object without the tags, retention and legal hold that the caller of GetObject may not read."""
    if not found.tags and not found.lock:
        return found

    def may(action: str) -> bool:
        return _may(asked, Right.READ, action, asked.key, asked.query.get("versionId", ""))

    return found.but(tags=found.tags if found.tags and may("GetObjectTagging") else {}, lock={
        name: value for name, value in found.lock.items()
        if may("GetObjectLegalHold" if name == "hold" else "GetObjectRetention")
    })


def _may(asked: Asked, right: Right, action: str, key: str, version_id: str) -> bool:
    try:
        need(asked, right, action, asked.bucket, key, version_id)
    except S3Error as error:
        if error.code != "AccessDenied":
            raise
        return False
    return True


def _need_for_upload(asked: Asked, action: str) -> None:
    """WRITE in a bucket's ACL covers the tags and the ACL of an upload, as at Amazon, where the writer owns it."""
    if asked.lack(Right.STORE, asked.bucket) is not None:
        bucket = asked.shelves.bucket(asked.bucket)
        if not bucket.block.get("IgnorePublicAcls") and _allows(asked, bucket, "WRITE") and (
            _decide(asked, bucket.policy, action, bucket.name, asked.key, "") is not False
        ):
            return
    need(asked, Right.STORE, action, asked.bucket, asked.key)


def _authorize_loss_of_settings(asked: Asked, bucket: Bucket) -> None:
    """Deleting a bucket removes its settings, so the caller must be allowed to remove them."""
    is_admin = asked.lack(Right.ADMINISTER, bucket.name) is None
    if bucket.quota and (not is_admin or asked.only_bucket):
        raise S3Error("AccessDenied", "Deleting a bucket with a quota takes an admin key for all buckets")
    if is_admin:
        return
    plain = Bucket(bucket.name, bucket.seq, bucket.at)
    if not asked.only_bucket:  # what such a key can have chosen itself, in CreateBucket
        plain = replace(plain, ownership=bucket.ownership)
        if bucket.lock == {"is_on": True}:
            plain = replace(plain, lock=bucket.lock, versioning=bucket.versioning)
    if settings := [name for name, value in vars(bucket).items() if value != getattr(plain, name)]:
        raise S3Error("AccessDenied", f"Deleting a bucket with settings ({', '.join(settings)}) takes the role admin")


def need_some(asked: Asked, right: Right) -> None:
    """Go on only if there may be keys in the bucket that who asks may do this with: each is looked at later."""
    bucket, lacking = asked.shelves.bucket(asked.bucket), asked.lack(right, asked.bucket)
    if lacking is not None and not bucket.acl and not bucket.policy:
        raise lacking


def _is_open(asked: Asked, bucket: Bucket, action: str, key: str, version_id: str) -> bool:
    """Do the bucket's policy or the ACLs allow it to whom no role does?"""
    said = _decide(asked, bucket.policy, action, bucket.name, key, version_id)
    if said and bucket.block.get("RestrictPublicBuckets") and not asked.whose and policies.is_public(bucket.policy):
        said = None
    if said is not None or bucket.block.get("IgnorePublicAcls"):
        return bool(said)
    if action in OF_OBJECT:
        return _allows(asked, _object(asked, bucket, key, version_id), "READ")
    return action in OF_BUCKET and _allows(asked, bucket, OF_BUCKET[action])


def _object(asked: Asked, bucket: Bucket, key: str, version_id: str) -> Bucket | Object:
    """Whose ACL counts. Who may list the bucket may know that a key is not there. Raises S3Error."""
    try:
        return asked.shelves.object(bucket.name, key, version_id)
    except S3Error:
        if _is_open(asked, bucket, "ListBucket", "", ""):
            raise
        return Object(key, 0, 0, 0)


def _allows(asked: Asked, it: Bucket | Object, permission: str) -> bool:
    return acls.allows(it.acl, permission, bool(asked.whose))


def _decide(asked: Asked, policy: str, action: str, bucket: str, key: str, version_id: str) -> bool | None:
    def fact(name: str) -> str | None:
        kind, _, detail = name.partition(":")
        if kind == "aws":
            return {
                "sourceip": asked.request.remote_addr, "securetransport": str(asked.request.is_secure).lower(),
                "referer": asked.headers.get("referer"), "useragent": asked.headers.get("user-agent"),
                "username": asked.whose or None,
            }[detail]
        if detail.startswith("existingobjecttag/"):
            try:
                return asked.shelves.object(bucket, key, version_id).tags.get(detail.partition("/")[2])
            except S3Error:
                return None
        if detail.startswith("x-amz-"):
            return asked.headers.get(detail)
        return asked.query.get("versionId" if detail == "versionid" else detail)

    return policies.decide(policy, asked.whose, action, f"{bucket}/{key}" if key else bucket, fact)


def opening(asked: Asked, bucket: Bucket, acl: str) -> str:
    """An ACL that a request wants for what it writes, if it may have it. Raises S3Error.

    To open a bucket takes the role admin; in one that is open, who stores may open objects.
    """
    if not acl:
        return acl
    if bucket.ownership == "BucketOwnerEnforced":
        raise S3Error("AccessControlListNotSupported", "The bucket has no ACLs")
    if bucket.block.get("BlockPublicAcls"):
        raise S3Error("AccessDenied", "The bucket's public access block forbids ACLs that open something")
    if not bucket.acl and not asked.may(Right.ADMINISTER):
        raise S3Error("AccessDenied", "To open a bucket, or something in a closed one, takes the role admin")
    return acl
