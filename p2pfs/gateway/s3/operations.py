"""The S3 operations: how each is selected, who may call it, which inputs it takes or ignores, and its handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.core.auth.principal import NO_RIGHTS
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.s3.handlers import (
    access_control,
    bucket_encryption,
    bucket_settings,
    copy_object,
    cors,
    delete_object,
    get_object,
    lifecycle,
    list_objects,
    list_uploads,
    list_versions,
    multipart,
    notifications,
    object_attributes,
    object_lock,
    post_object,
    put_object,
    website,
)
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.s3_formats.checksums import ALGORITHMS
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION

READ, STORE, ADMINISTER = Right.READ, Right.STORE, Right.ADMINISTER
SERVICE, BUCKET, OBJECT = "service", "bucket", "object"


class Operation(NamedTuple):
    """An operation of Amazon's S3 API."""

    name: str
    method: str
    target: str
    """The kind of resource that the path names: SERVICE, BUCKET or OBJECT."""
    subresource: str
    """The query parameter that selects the operation; empty for the target's default operation."""
    right: Right
    """The right that a role needs. NOTHING means that the handler authorizes the request itself."""
    action: str
    """The operation's action name in bucket policies."""
    handler: Callable[[S3Request], S3Response]
    inputs: tuple[str, ...] = ()
    """The accepted query parameters (`?name`) and headers. A trailing `*` matches any suffix.

    Not listed are those that `routing` checks for every operation, and those of `ignored_inputs`.
    """


def _amz(names: str) -> tuple[str, ...]:
    return tuple(f"x-amz-{name}" for name in names.split())


def _query(names: str) -> tuple[str, ...]:
    return tuple(f"?{name}" for name in names.split())


_CHECKSUMS = tuple(algorithm.header for algorithm in ALGORITHMS.values())
_BODY = (*_CHECKSUMS, *_amz("sdk-checksum-algorithm checksum-algorithm checksum-type decoded-content-length trailer"))
_ACL = _amz("acl grant-read grant-write grant-read-acp grant-write-acp grant-full-control")
_CUSTOMER_KEY = tuple(f"x-amz-server-side-encryption-customer-{name}" for name in ("algorithm", "key", "key-md5"))
_SOURCE_KEY = tuple(name.replace("x-amz-", "x-amz-copy-source-") for name in _CUSTOMER_KEY)
_PROPERTIES = (*_ACL, *_CUSTOMER_KEY, *sse.HEADERS, REDIRECT_LOCATION, *_amz("meta-* storage-class tagging"))
_NEW_OBJECT = (*_PROPERTIES, *_amz("object-lock-mode object-lock-retain-until-date object-lock-legal-hold"))
_SOURCE = (*_SOURCE_KEY, *_amz(
    "copy-source copy-source-if-match copy-source-if-none-match copy-source-if-modified-since "
    "copy-source-if-unmodified-since source-expected-bucket-owner"
))
_DIRECTIVES = _amz("metadata-directive tagging-directive object-annotation-directive")
_CONDITIONS = ("if-match", "if-none-match")
_VERSION = _query("versionId")
_BYPASS = _amz("bypass-governance-retention")
_LISTING = _query("prefix delimiter encoding-type")
_READ = (*_VERSION, *_query("partNumber response-*"), *_CONDITIONS, *_CUSTOMER_KEY, *_amz("checksum-mode"))
_PART = (*_query("partNumber"), *_CUSTOMER_KEY, *sse.HEADERS, *multipart.REPEATED_HEADERS)

OPERATIONS = (
    Operation("ListBuckets", "GET", SERVICE, "", READ, "ListAllMyBuckets", list_objects.buckets,
              _query("prefix max-buckets continuation-token bucket-region")),

    Operation("CreateBucket", "PUT", BUCKET, "", STORE, "CreateBucket", bucket_settings.create,
              (*_BODY, *_ACL, *_amz("bucket-object-lock-enabled object-ownership bucket-namespace"))),
    Operation("HeadBucket", "HEAD", BUCKET, "", READ, "ListBucket", bucket_settings.head),
    Operation("DeleteBucket", "DELETE", BUCKET, "", STORE, "DeleteBucket", bucket_settings.delete),
    Operation("ListObjects", "GET", BUCKET, "", READ, "ListBucket", list_objects.objects,
              (*_LISTING, *_query("max-keys marker list-type continuation-token start-after fetch-owner"))),
    Operation("ListObjectVersions", "GET", BUCKET, "versions", READ, "ListBucketVersions", list_versions.listing,
              (*_LISTING, *_query("max-keys key-marker version-id-marker"))),
    Operation("ListMultipartUploads", "GET", BUCKET, "uploads", READ, "ListBucketMultipartUploads",
              list_uploads.listing,
              (*_LISTING, *_query("max-uploads key-marker upload-id-marker"))),
    Operation("DeleteObjects", "POST", BUCKET, "delete", NO_RIGHTS, "", delete_object.delete_many, (*_BODY, *_BYPASS)),
    Operation("PostObject", "POST", BUCKET, "", STORE, "PutObject", post_object.post,
              (*_NEW_OBJECT, *_CHECKSUMS, *_amz("checksum-algorithm"))),
    Operation("Preflight", "OPTIONS", BUCKET, "", NO_RIGHTS, "", cors.preflight),

    Operation("GetBucketLocation", "GET", BUCKET, "location", READ, "GetBucketLocation", bucket_settings.location),
    Operation("GetBucketAcl", "GET", BUCKET, "acl", READ, "GetBucketAcl", access_control.acl),
    Operation("PutBucketAcl", "PUT", BUCKET, "acl", STORE, "PutBucketAcl", access_control.acl, (*_BODY, *_ACL)),
    Operation("GetBucketPolicy", "GET", BUCKET, "policy", READ, "GetBucketPolicy", access_control.policy),
    Operation("PutBucketPolicy", "PUT", BUCKET, "policy", ADMINISTER, "PutBucketPolicy", access_control.policy, _BODY),
    Operation("DeleteBucketPolicy", "DELETE", BUCKET, "policy", ADMINISTER, "DeleteBucketPolicy",
              access_control.policy),
    Operation("GetBucketPolicyStatus", "GET", BUCKET, "policyStatus", READ, "GetBucketPolicyStatus",
              access_control.policy_status),
    Operation("GetBucketVersioning", "GET", BUCKET, "versioning", READ, "GetBucketVersioning",
              bucket_settings.versioning),
    Operation("PutBucketVersioning", "PUT", BUCKET, "versioning", ADMINISTER, "PutBucketVersioning",
              bucket_settings.versioning, _BODY),
    Operation("GetObjectLockConfiguration", "GET", BUCKET, "object-lock", READ, "GetBucketObjectLockConfiguration",
              object_lock.configuration),
    Operation("PutObjectLockConfiguration", "PUT", BUCKET, "object-lock", ADMINISTER,
              "PutBucketObjectLockConfiguration", object_lock.configuration, _BODY),
    Operation("GetBucketNotificationConfiguration", "GET", BUCKET, "notification", READ, "GetBucketNotification",
              notifications.configuration),
    Operation("PutBucketNotificationConfiguration", "PUT", BUCKET, "notification", ADMINISTER, "PutBucketNotification",
              notifications.configuration, (*_BODY, notifications.SKIP_VALIDATION)),
    # Any key may delete one of these that is not there, as in version 0.1. Otherwise the handler requires ADMINISTER.
    *(operation for name, subresource, action, delete_action, handler in (
        ("BucketWebsite", "website", "BucketWebsite", "DeleteBucketWebsite", website.configuration),
        ("BucketEncryption", "encryption", "EncryptionConfiguration", "PutEncryptionConfiguration",
         bucket_encryption.configuration),
    ) for operation in (
        Operation(f"Get{name}", "GET", BUCKET, subresource, READ, f"Get{action}", handler),
        Operation(f"Put{name}", "PUT", BUCKET, subresource, ADMINISTER, f"Put{action}", handler, _BODY),
        Operation(f"Delete{name}", "DELETE", BUCKET, subresource, READ, delete_action, handler),
    )),
    # Settings with Get, Put and Delete. At Amazon, the Put action also covers Delete.
    *(operation for name, subresource, action, handler in (
        ("PublicAccessBlock", "publicAccessBlock", "BucketPublicAccessBlock", access_control.public_access_block),
        ("BucketOwnershipControls", "ownershipControls", "BucketOwnershipControls", access_control.ownership),
        ("BucketTagging", "tagging", "BucketTagging", bucket_settings.tagging),
        ("BucketLifecycle", "lifecycle", "LifecycleConfiguration", lifecycle.configuration),
        ("BucketCors", "cors", "BucketCORS", cors.configuration),
    ) for operation in (
        Operation(f"Get{name}", "GET", BUCKET, subresource, READ, f"Get{action}", handler),
        Operation(f"Put{name}", "PUT", BUCKET, subresource, ADMINISTER, f"Put{action}", handler, _BODY),
        Operation(f"Delete{name}", "DELETE", BUCKET, subresource, ADMINISTER, f"Put{action}", handler),
    )),
    # Settings that no bucket has, or that are the same for all. Clients read them; a Put gets 501.
    *(operation for name, subresource, action, delete_action in (
        ("BucketReplication", "replication", "ReplicationConfiguration", "PutReplicationConfiguration"),
    ) for operation in (
        Operation(f"Get{name}", "GET", BUCKET, subresource, READ, f"Get{action}", bucket_settings.unsupported),
        Operation(f"Put{name}", "PUT", BUCKET, subresource, READ, f"Put{action}", bucket_settings.unsupported, _BODY),
        Operation(f"Delete{name}", "DELETE", BUCKET, subresource, READ, delete_action, bucket_settings.unsupported),
    )),
    *(operation for name, subresource, action in (
        ("BucketAccelerateConfiguration", "accelerate", "AccelerateConfiguration"),
        ("BucketLogging", "logging", "BucketLogging"),
        ("BucketRequestPayment", "requestPayment", "BucketRequestPayment"),
    ) for operation in (
        Operation(f"Get{name}", "GET", BUCKET, subresource, READ, f"Get{action}", bucket_settings.fixed),
        Operation(f"Put{name}", "PUT", BUCKET, subresource, READ, f"Put{action}", bucket_settings.fixed, _BODY),
    )),

    Operation("GetObject", "GET", OBJECT, "", READ, "GetObject", get_object.get, _READ),
    Operation("HeadObject", "HEAD", OBJECT, "", READ, "GetObject", get_object.get, _READ),
    Operation("PutObject", "PUT", OBJECT, "", STORE, "PutObject", put_object.put, (*_BODY, *_NEW_OBJECT, *_CONDITIONS)),
    Operation("CopyObject", "PUT", OBJECT, "", STORE, "PutObject", copy_object.copy,
              (*_SOURCE, *_NEW_OBJECT, *_CONDITIONS, *_DIRECTIVES, *_amz("checksum-algorithm"))),
    Operation("DeleteObject", "DELETE", OBJECT, "", STORE, "DeleteObject", delete_object.delete,
              (*_VERSION, *_BYPASS, "if-match", *_amz("if-match-size if-match-last-modified-time"))),
    Operation("Preflight", "OPTIONS", OBJECT, "", NO_RIGHTS, "", cors.preflight),

    Operation("GetObjectAttributes", "GET", OBJECT, "attributes", READ, "GetObjectAttributes",
              object_attributes.attributes,
              (*_VERSION, *_CUSTOMER_KEY, *_amz("object-attributes max-parts part-number-marker"))),
    Operation("GetObjectAcl", "GET", OBJECT, "acl", READ, "GetObjectAcl", access_control.acl, _VERSION),
    Operation("PutObjectAcl", "PUT", OBJECT, "acl", STORE, "PutObjectAcl", access_control.acl,
              (*_VERSION, *_BODY, *_ACL)),
    Operation("GetObjectTagging", "GET", OBJECT, "tagging", READ, "GetObjectTagging", bucket_settings.tagging,
              _VERSION),
    Operation("PutObjectTagging", "PUT", OBJECT, "tagging", STORE, "PutObjectTagging", bucket_settings.tagging,
              (*_VERSION, *_BODY)),
    Operation("DeleteObjectTagging", "DELETE", OBJECT, "tagging", STORE, "DeleteObjectTagging", bucket_settings.tagging,
              _VERSION),
    Operation("GetObjectRetention", "GET", OBJECT, "retention", READ, "GetObjectRetention", object_lock.retention,
              _VERSION),
    Operation("PutObjectRetention", "PUT", OBJECT, "retention", STORE, "PutObjectRetention", object_lock.retention,
              (*_VERSION, *_BODY, *_BYPASS)),
    Operation("GetObjectLegalHold", "GET", OBJECT, "legal-hold", READ, "GetObjectLegalHold", object_lock.legal_hold,
              _VERSION),
    Operation("PutObjectLegalHold", "PUT", OBJECT, "legal-hold", ADMINISTER, "PutObjectLegalHold",
              object_lock.legal_hold, (*_VERSION, *_BODY)),

    Operation("CreateMultipartUpload", "POST", OBJECT, "uploads", STORE, "PutObject", multipart.create,
              (*_NEW_OBJECT, *_CONDITIONS, *_amz("checksum-algorithm checksum-type"))),
    Operation("UploadPart", "PUT", OBJECT, "uploadId", STORE, "PutObject", multipart.put_part, (*_PART, *_BODY)),
    Operation("UploadPartCopy", "PUT", OBJECT, "uploadId", STORE, "PutObject", multipart.put_part,
              (*_PART, *_SOURCE, *_amz("copy-source-range"))),
    Operation("ListParts", "GET", OBJECT, "uploadId", READ, "ListMultipartUploadParts", multipart.parts,
              (*_query("max-parts part-number-marker"), *_CUSTOMER_KEY)),
    Operation("CompleteMultipartUpload", "POST", OBJECT, "uploadId", STORE, "PutObject", multipart.complete,
              (*_BODY, *_CONDITIONS, *_CUSTOMER_KEY, *sse.HEADERS, *multipart.REPEATED_HEADERS,
               *_amz("mp-object-size"))),
    Operation("AbortMultipartUpload", "DELETE", OBJECT, "uploadId", STORE, "AbortMultipartUpload", multipart.abort,
              _amz("if-match-initiated-time")),
)

# --- inputs without effect ---------------------------------------------------------------------------
# Refusing these would break clients that work with Amazon S3. Each comment says why ignoring them changes no result.

_ALWAYS_IGNORED = (
    "x-amz-api-version",  # S3 has one version of its API
    "x-amz-user-agent",  # browsers do not let an SDK set User-Agent
    "x-amz-security-token",  # a session's token is checked with the signature, and another service's means nothing
    "x-amz-request-payer",  # nobody is charged
    "x-amz-transition-default-minimum-object-size",  # lifecycle rules with transitions are refused
    "x-amz-bucket-object-lock-token",  # object lock can be enabled without a token
    "x-amz-confirm-remove-self-bucket-access",  # no policy keeps the role admin from replacing it
    # These shape only the response to a read.
    "?response-*", *_amz("checksum-mode te"),
    # Headers of responses. Clients such as s3cmd send back all that HeadObject gave them.
    *_amz("abort-date abort-rule-id archive-status bucket-region copy-source-version-id expiration id-2 "
               "missing-meta mp-parts-count replication-status request-charged request-id restore tagging-count"),
    # Version 2 of the JavaScript SDK puts these headers into presigned URLs. Amazon takes them only as headers.
    *_query("Cache-Control Content-Disposition Content-Encoding Content-Language"),
)
_WITHOUT_SOURCE = (*_DIRECTIVES, "x-amz-version-id")
"""There is no source to copy from, and a new version gets its own ID. A deletion with an ID may mean that version."""
_IGNORED = {
    "PutObject": _WITHOUT_SOURCE,
    "CreateMultipartUpload": (*_WITHOUT_SOURCE, *_SOURCE_KEY),  # the parts of a copy name the source and its key again
    "CopyObject": ("x-amz-version-id",),
    # Some clients add the same headers to every request, and a deletion creates nothing that they could describe.
    **dict.fromkeys(("DeleteObject", "DeleteObjects", "AbortMultipartUpload"), _PROPERTIES),
}
_PAGING = (*_LISTING, *_query(
    "continuation-token fetch-owner key-marker marker max-keys max-uploads start-after upload-id-marker "
    "version-id-marker"
))


def ignored_inputs(operation: Operation) -> tuple[str, ...]:
    """Return the names in the form of `Operation.inputs`. An operation still acts on those that it lists there."""
    return (
        *_ALWAYS_IGNORED, *_IGNORED.get(operation.name, ()),
        *(_CUSTOMER_KEY if operation.target == OBJECT else ()),  # tags, ACLs and locks are not encrypted
        *(_PAGING if operation.method in ("GET", "HEAD") else ()),  # even without a value, these select nothing
    )
