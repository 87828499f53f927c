"""The S3 operations: how each is selected, who may call it, which inputs it takes or ignores, and its handler.

A write is rejected for any query parameter, `x-amz-` header or precondition that `OPERATIONS` lists neither as taken
nor as ignored, so that an operation or option that Amazon adds later cannot be mistaken for PutObject or DeleteObject.
A read is rejected only if it would return the wrong resource, since browsers and caches add their own parameters.
"""

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

from p2pfs.access.principal import NO_RIGHTS
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.s3.handlers import (
    access_control,
    bucket_settings,
    copy_object,
    cors,
    delete_object,
    get_object,
    list_objects,
    multipart,
    object_lock,
    post_object,
    put_object,
)
from p2pfs.gateway.s3.handlers.copy_object import SOURCE
from p2pfs.gateway.s3.request import VIRTUAL_HOST_HINT, S3Address, S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats.checksums import ALGORITHMS, COMPOSITE, FULL_OBJECT, TYPE
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION

READ, STORE, ADMINISTER = Right.READ, Right.STORE, Right.ADMINISTER
SERVICE, BUCKET, OBJECT = "service", "bucket", "object"

NOT_IMPLEMENTED = frozenset((
    "abac", "analytics", "annotation", "default-storage-class", "intelligent-tiering", "inventory",
    "max-directory-buckets", "metadataConfiguration", "metadataTable", "metrics", "part", "restore", "select",
    "session", "torrent",
))
"""Parameters that select Amazon S3 operations that are not implemented here. Only reads need this list."""
COMMON_INPUTS = frozenset(("?x-id", "x-amz-content-sha256", "x-amz-date", "x-amz-expected-bucket-owner"))
"""Inputs that are checked for every operation."""
_GUARDED_PREFIXES = ("x-amz-", "if-match", "if-none-match", "if-unmodified-since", "content-range")
"""Prefixes of the headers that change what a write means."""
_READ_METHODS = ("GET", "HEAD")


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

    Not listed are those that `check_inputs` checks for every operation, and those of `ignored_inputs`.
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
    Operation("ListObjectVersions", "GET", BUCKET, "versions", READ, "ListBucketVersions", list_objects.versions,
              (*_LISTING, *_query("max-keys key-marker version-id-marker"))),
    Operation("ListMultipartUploads", "GET", BUCKET, "uploads", READ, "ListBucketMultipartUploads",
              list_objects.uploads,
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
              bucket_settings.notification_rules),
    Operation("PutBucketNotificationConfiguration", "PUT", BUCKET, "notification", ADMINISTER, "PutBucketNotification",
              bucket_settings.notification_rules, (*_BODY, bucket_settings.SKIP_VALIDATION)),
    # Any key may delete one of these that is not there, as in version 0.1. Otherwise the handler requires ADMINISTER.
    *(operation for name, subresource, action, delete_action, handler in (
        ("BucketWebsite", "website", "BucketWebsite", "DeleteBucketWebsite", bucket_settings.website_settings),
        ("BucketEncryption", "encryption", "EncryptionConfiguration", "PutEncryptionConfiguration",
         bucket_settings.encryption),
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
        ("BucketLifecycle", "lifecycle", "LifecycleConfiguration", bucket_settings.lifecycle_rules),
        ("BucketCors", "cors", "BucketCORS", cors.configuration),
    ) for operation in (
        Operation(f"Get{name}", "GET", BUCKET, subresource, READ, f"Get{action}", handler),
        Operation(f"Put{name}", "PUT", BUCKET, subresource, ADMINISTER, f"Put{action}", handler, _BODY),
        Operation(f"Delete{name}", "DELETE", BUCKET, subresource, ADMINISTER, f"Put{action}", handler),
    )),
    # Settings that no bucket has, or that are the same for all. Clients read them; a Put gets 501.
    *(
        Operation(f"{verb}BucketReplication", verb.upper(), BUCKET, "replication", READ,
                  f"{action}ReplicationConfiguration", bucket_settings.replication, inputs)
        for verb, action, inputs in (("Get", "Get", ()), ("Put", "Put", _BODY), ("Delete", "Put", ()))
    ),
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

    Operation("GetObjectAttributes", "GET", OBJECT, "attributes", READ, "GetObjectAttributes", get_object.attributes,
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


SUBRESOURCES = NOT_IMPLEMENTED | {operation.subresource for operation in OPERATIONS if operation.subresource}
_ROUTES = {(it.method, it.target, it.subresource, SOURCE in it.inputs): it for it in OPERATIONS}
_OBJECT_SUBRESOURCES = frozenset(it.subresource for it in OPERATIONS if it.target == OBJECT)
_TARGETS = {it.name: it.target for it in OPERATIONS}


def find_operation(method: str, address: S3Address, query: Mapping[str, str], headers: Mapping[str, str]) -> Operation:
    """Return the request's operation. Raises S3Error NotImplemented, MethodNotAllowed or InvalidRequest."""
    target = OBJECT if address.key else BUCKET if address.bucket else SERVICE
    # A preflight has the query of the request that it asks about.
    selectors = sorted(SUBRESOURCES.intersection(query)) if query and method != "OPTIONS" else []
    if selectors and target == OBJECT and method in _READ_METHODS:  # `?session=abc` is a page's own parameter
        selectors = [name for name in selectors if name in _OBJECT_SUBRESOURCES or not query[name]]
    if missing := NOT_IMPLEMENTED.intersection(selectors):
        raise S3Error("NotImplemented", f"?{min(missing)} is not implemented")
    if len(selectors) > 1:
        raise S3Error("InvalidRequest", f"?{selectors[0]} and ?{selectors[1]} select different operations")
    if _TARGETS.get(query.get("x-id", ""), target) != target or (target == SERVICE and "list-type" in query):
        raise S3Error("InvalidRequest", f"The path lacks the bucket of this operation. {VIRTUAL_HOST_HINT}")
    route = method, target, selectors[0] if selectors else ""
    operation = (SOURCE in headers and _ROUTES.get((*route, True))) or _ROUTES.get((*route, False))
    if operation is not None:
        return operation
    if selectors:
        raise S3Error("NotImplemented", f"{method} ?{selectors[0]} is not implemented for the {target}")
    raise S3Error("MethodNotAllowed", Method=method, ResourceType=target.upper())


def check_inputs(operation: Operation, query: Mapping[str, str], headers: Mapping[str, str]) -> None:
    """Raises S3Error NotImplemented or InvalidArgument for an input that must not be ignored."""
    if operation.method == "OPTIONS":
        return
    if operation.method in _READ_METHODS:
        if operation.target != OBJECT:  # a parameter without a value is a subresource
            _check_names(operation, tuple(f"?{name}" for name, value in query.items() if not value))
        return
    _check_names(
        operation, (*(f"?{name}" for name in query), *(it for it in headers if it.startswith(_GUARDED_PREFIXES)))
    )
    if operation.target == OBJECT and (named := query.get("x-id", operation.name)) != operation.name:
        # Without its upload ID or source, an abort would delete the object, and a copy would empty it.
        raise S3Error("InvalidArgument", f"x-id names {named[:80]}, but the other inputs are those of "
                                         f"{operation.name}; nothing was changed", ArgumentName="x-id")
    if query.get("versionId") == "":
        raise S3Error("InvalidArgument", "Version id cannot be the empty string", ArgumentName="versionId")
    if headers.get("if-match") == "":
        raise invalid_argument("If-Match", "cannot be empty")
    if headers.get(TYPE, FULL_OBJECT).upper() not in (FULL_OBJECT, COMPOSITE):
        raise S3Error("InvalidRequest", f"{TYPE} must be {FULL_OBJECT} or {COMPOSITE}")


@functools.lru_cache(256)  # a client sends the same names with each request
def _check_names(operation: Operation, names: tuple[str, ...]) -> None:
    known = {*operation.inputs, *COMMON_INPUTS, *ignored_inputs(operation), f"?{operation.subresource}"}
    prefixes = tuple(name[:-1] for name in known if name.endswith("*"))
    for name in names:
        if name not in known and not name.startswith(prefixes):
            hint = f" {VIRTUAL_HOST_HINT}" if operation.name == "CreateBucket" else ""
            raise S3Error("NotImplemented", f"{operation.name} with {name} is not implemented; nothing was changed."
                          + hint, Header=name)
