"""Handlers for creating and deleting buckets and for their settings, with stubs for the unsupported ones."""

import os
from collections.abc import Collection
from typing import Any

from p2pfs.access.key_format import REGION
from p2pfs.buckets.events.event_rules import Rule, as_written
from p2pfs.buckets.gateway_verbs import NODE_SETTINGS
from p2pfs.buckets.lifecycle import pack, unpack
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.default_encryption import set_default_encryption
from p2pfs.gateway.s3.authorization import authorize, authorize_acl, authorize_inputs
from p2pfs.gateway.s3.handlers.access_control import OWNERSHIP
from p2pfs.gateway.s3.handlers.put_object import MAX_OBJECT_TAGS
from p2pfs.gateway.s3.request import VIRTUAL_HOST_HINT, S3Request, requested_version, update_version
from p2pfs.gateway.s3.response import S3Response, version_header, xml_response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats import checks, lifecycle_xml
from p2pfs.s3_formats.access import acls
from p2pfs.s3_formats.access.public_access import read_ownership
from p2pfs.s3_formats.checks import check_bucket_name
from p2pfs.s3_formats.encryption_config import ROOT, from_xml, to_xml
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.notification_xml import bucket_fields, invalid, read_rules, rule_element
from p2pfs.s3_formats.website_config import read_website, to_elements
from p2pfs.s3_formats.xml_documents import MAX_BUCKET_TAGS, read_bucket_configuration, read_tagging, read_versioning

LOCK_ENABLED, NAMESPACE = "x-amz-bucket-object-lock-enabled", "x-amz-bucket-namespace"
SKIP_VALIDATION = "x-amz-skip-destination-validation"


def create(request: S3Request) -> S3Response:
    """Handle CreateBucket."""
    tags = _initial_tags(request)
    check_bucket_name(request.bucket)
    if request.headers.get(NAMESPACE, "global") != "global":
        raise S3Error("NotImplemented", f"{NAMESPACE} can only be global", Header=NAMESPACE)
    is_locked = request.headers.get(LOCK_ENABLED, "false").lower()
    if is_locked not in ("true", "false"):
        raise invalid_argument(LOCK_ENABLED, "must be true or false")
    bucket = BucketInfo(
        request.bucket,
        0,
        request.node.ledger.stamp_ms(),
        tags=tags,
        ownership=read_ownership(request.headers.get(OWNERSHIP, "")),
    )
    bucket = bucket.replace(acl=authorize_acl(request, bucket, acls.from_headers(request.headers)))
    if is_locked == "true":
        bucket = bucket.with_object_lock()
    try:
        request.backend.create_bucket(bucket)
    except S3Error as error:
        if error.code != "BucketAlreadyOwnedByYou" or not _is_idempotent(request, bucket):
            raise
    return S3Response(status=200, headers={"Location": f"/{request.bucket}"})


def _initial_tags(request: S3Request) -> dict[str, str]:
    """Read CreateBucket's tags. A malformed body is usually an object that a virtual-hosted-style client sent."""
    try:
        body = request.document()
        tags = read_bucket_configuration(body) if body.strip() else {}
    except S3Error as error:
        if error.code != "MalformedXML":
            raise
        raise S3Error(error.code, f"This path creates a bucket, but the body is not a CreateBucketConfiguration. "
                                  f"{VIRTUAL_HOST_HINT}") from None
    if tags:
        authorize(request, Right.ADMINISTER, "PutBucketTagging", request.bucket)
    return tags


def _is_idempotent(request: S3Request, requested: BucketInfo) -> bool:
    """Return whether to respond 200 for an existing bucket, as Amazon does in us-east-1. Its settings must match."""
    if request.claim is None or request.claim.region != "us-east-1":
        return False
    existing = request.node.ledger.find_bucket(request.bucket) or requested  # it may have been deleted since
    return (
        existing.acl == requested.acl
        and bool(existing.lock) >= bool(requested.lock) and requested.ownership in ("", existing.ownership)
        and requested.tags in ({}, existing.tags)
    )


def head(request: S3Request) -> S3Response:
    """Handle HeadBucket."""
    request.backend.bucket(request.bucket)
    return S3Response(status=200, headers={"x-amz-bucket-region": REGION})


def delete(request: S3Request) -> S3Response:
    """Handle DeleteBucket."""
    request.backend.delete_bucket(request.bucket, lambda: authorize_inputs(request, "DeleteBucket"))
    return S3Response(status=204)


def location(request: S3Request) -> S3Response:
    """Handle GetBucketLocation."""
    request.backend.bucket(request.bucket)
    return xml_response("LocationConstraint", REGION)


def versioning(request: S3Request) -> S3Response:
    """Handle GetBucketVersioning and PutBucketVersioning."""
    backend = request.backend
    bucket = backend.bucket(request.bucket)
    if request.method == "GET":
        return xml_response("VersioningConfiguration", [("Status", bucket.versioning or None)])
    status = read_versioning(request.document())

    def decide(current: BucketInfo) -> dict[str, object]:
        checks.check_versioning(current, status)
        return {"versioning": status}

    backend.change_bucket(request.bucket, decide)
    return S3Response(status=200)


def tagging(request: S3Request) -> S3Response:
    """Handle the Get, Put and Delete operations for bucket tags and object tags."""
    backend = request.backend
    if not request.key:
        bucket = backend.bucket(request.bucket)
        if request.method == "GET":
            if not bucket.tags:
                raise S3Error("NoSuchTagSet", BucketName=request.bucket)
            return _tags_response(bucket.tags)
        backend.update_bucket(bucket, tags=_read_tags(request, MAX_BUCKET_TAGS))
        return S3Response(status=204)
    obj = requested_version(request)
    if request.method == "GET":
        return _tags_response(obj.tags, version_header(obj))
    tags = _read_tags(request, MAX_OBJECT_TAGS)
    obj = update_version(request, lambda it: it.replace(tags=tags))
    return S3Response(status=200 if request.method == "PUT" else 204, headers=version_header(obj))


def _read_tags(request: S3Request, max_tags: int) -> dict[str, str]:
    if request.method == "DELETE":
        return {}
    return read_tagging(request.document(), max_tags)


def _tags_response(tags: dict[str, str], headers: dict[str, str] | None = None) -> S3Response:
    tag_set = [("Tag", [("Key", key), ("Value", tags[key])]) for key in sorted(tags)]
    return xml_response("Tagging", [("TagSet", tag_set)], headers)


def replication(request: S3Request) -> S3Response:
    """Handle replication, which no bucket has: Get finds none, Delete succeeds, and Put is rejected, not ignored."""
    request.backend.bucket(request.bucket)
    if request.method == "GET":
        raise S3Error("ReplicationConfigurationNotFoundError", BucketName=request.bucket)
    if request.method == "DELETE":
        return S3Response(status=204)
    raise S3Error("NotImplemented", "Bucket replication is not supported")


FIXED: dict[str, tuple[str, list[tuple[str, Any]]]] = {
    "accelerate": ("AccelerateConfiguration", []), "logging": ("BucketLoggingStatus", []),
    "requestPayment": ("RequestPaymentConfiguration", [("Payer", "BucketOwner")]),
}
"""Settings that are the same for every bucket, each with its response document."""


def fixed(request: S3Request) -> S3Response:
    """Handle a fixed setting: Get returns its value and Put is rejected."""
    request.backend.bucket(request.bucket)
    name = next(it for it in FIXED if it in request.query)
    if request.method == "GET":
        return xml_response(*FIXED[name])
    raise S3Error("NotImplemented", f"The {name} of a bucket cannot be changed")


# --- website -------------------------------------------------------------------------------------------
# Handles a bucket's website configuration. `gateway/website` serves the sites.

def website_settings(request: S3Request) -> S3Response:
    """Handle GetBucketWebsite, PutBucketWebsite and DeleteBucketWebsite."""
    backend = request.backend
    bucket = backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.website:
            raise S3Error("NoSuchWebsiteConfiguration", BucketName=request.bucket)
        return xml_response("WebsiteConfiguration", to_elements(bucket.website))
    if request.method == "DELETE":
        if not bucket.website:
            return S3Response(status=204)
        authorize(request, Right.ADMINISTER, "DeleteBucketWebsite", request.bucket)
    website = read_website(request.document()) if request.method == "PUT" else {}
    backend.update_bucket(bucket, website=website)
    return S3Response(status=200 if website else 204)


# --- notifications -------------------------------------------------------------------------------------
# Handles a bucket's notification configuration. Its rules can only name webhooks that the operator configured.

def notification_rules(request: S3Request) -> S3Response:
    """Handle GetBucketNotificationConfiguration and PutBucketNotificationConfiguration."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        rules = [as_written(Rule(**it), bucket.notification_spellings) for it in bucket.notifications]
        return xml_response("NotificationConfiguration", list(map(rule_element, rules)))
    if request.headers.get(SKIP_VALIDATION, "false").lower() not in ("true", "false"):
        raise invalid(f"{SKIP_VALIDATION} must be true or false", SKIP_VALIDATION, request.headers[SKIP_VALIDATION])
    rules = read_rules(request.document())
    if rules:
        _check_targets(rules, request.node.transport.call(NODE_SETTINGS, None).webhooks)
    request.backend.update_bucket(bucket, **bucket_fields(rules))
    return S3Response(status=200)


def _check_targets(rules: list[Rule], known: Collection[str]) -> None:
    for rule in rules:
        if rule.target not in known:
            raise invalid(
                f"Unable to validate the following destination configurations: this node has no webhook "
                f"{rule.target} in [s3] webhooks", rule.kind, rule.arn,
            )


# --- lifecycle -----------------------------------------------------------------------------------------
# Handles a bucket's lifecycle rules, which expire objects, versions and uploads. The leader applies them.

def lifecycle_rules(request: S3Request) -> S3Response:
    """Handle GetBucketLifecycleConfiguration, PutBucketLifecycleConfiguration and DeleteBucketLifecycle."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.lifecycle:
            raise S3Error("NoSuchLifecycleConfiguration", BucketName=request.bucket)
        elements = [("Rule", lifecycle_xml.rule_elements(unpack(rule))) for rule in bucket.lifecycle]
        return xml_response("LifecycleConfiguration", elements)
    rules = lifecycle_xml.read_rules(request.document()) if request.method == "PUT" else []
    request.backend.update_bucket(
        bucket, lifecycle=[pack({**rule, "id": rule["id"] or os.urandom(16).hex()}) for rule in rules]
    )
    request.backend.bucket(request.bucket)  # refreshes the cached rules, which x-amz-expiration uses
    return S3Response(status=200 if rules else 204)


# --- bucket encryption ---------------------------------------------------------------------------------

def encryption(request: S3Request) -> S3Response:
    """Handle GetBucketEncryption, PutBucketEncryption and DeleteBucketEncryption."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.encryption:
            raise S3Error("ServerSideEncryptionConfigurationNotFoundError", BucketName=request.bucket)
        return xml_response(ROOT, to_xml(bucket.encryption))
    if request.method == "DELETE":
        if not bucket.encryption:
            return S3Response(status=204)
        authorize(request, Right.ADMINISTER, "PutEncryptionConfiguration", request.bucket)
    setting = from_xml(request.document()) if request.method == "PUT" else {}
    set_default_encryption(request.node, request.backend, bucket, setting)
    return S3Response(status=200 if request.method == "PUT" else 204)
