"""Handlers for creating and deleting buckets, versioning and tagging, and stubs for unsupported bucket settings."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.s3 import acls
from p2pfs.gateway.s3.access import need, opening
from p2pfs.gateway.s3.addressing import VIRTUAL_HOST_HINT, check_bucket
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.access_control import OWNERSHIP, read_ownership
from p2pfs.gateway.s3.handlers.objects import MAX_OBJECT_TAGS, answer, require_content, version_header
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Bucket
from p2pfs.gateway.s3.xml_documents import MAX_BUCKET_TAGS, read_bucket_configuration, read_tagging, read_versioning

REGION = "p2pfs"
"""With this region name, boto3 presigns URLs with Signature Version 4."""
LOCK_ENABLED, NAMESPACE = "x-amz-bucket-object-lock-enabled", "x-amz-bucket-namespace"


def make(asked: S3Request) -> Response:
    """Handle CreateBucket."""
    tags = _initial_tags(asked)
    check_bucket(asked.bucket)
    if asked.headers.get(NAMESPACE, "global") != "global":
        raise S3Error("NotImplemented", f"{NAMESPACE} can only be global", Header=NAMESPACE)
    is_locked = asked.headers.get(LOCK_ENABLED, "false").lower()
    if is_locked not in ("true", "false"):
        raise S3Error("InvalidArgument", f"{LOCK_ENABLED} must be true or false", ArgumentName=LOCK_ENABLED)
    wanted = Bucket(
        asked.bucket, 0, asked.node.stamp_ms(), tags=tags, ownership=read_ownership(asked.headers.get(OWNERSHIP, ""))
    )
    wanted = replace(wanted, acl=opening(asked, wanted, acls.of_headers(asked.headers)))
    if is_locked == "true":
        wanted = replace(wanted, versioning="Enabled", lock={"is_on": True})
    try:
        asked.backend.make(wanted)
    except S3Error as error:
        if error.code != "BucketAlreadyOwnedByYou" or not _is_repeated(asked, wanted):
            raise
    return Response(status=200, headers={"Location": f"/{asked.bucket}"})


def _initial_tags(asked: S3Request) -> dict[str, str]:
    """Read CreateBucket's tags. A malformed body is usually an object that a virtual-hosted-style client sent."""
    try:
        body = asked.document()
        tags = read_bucket_configuration(body) if body.strip() else {}
    except S3Error as error:
        if error.code != "MalformedXML":
            raise
        raise S3Error(error.code, f"This path creates a bucket, but the body is not a CreateBucketConfiguration. "
                                  f"{VIRTUAL_HOST_HINT}") from None
    if tags:
        need(asked, Right.ADMINISTER, "PutBucketTagging", asked.bucket)
    return tags


def _is_repeated(asked: S3Request, wanted: Bucket) -> bool:
    """Return whether to respond 200 for an existing bucket, as Amazon does in us-east-1. Its settings must match."""
    if asked.claim is None or asked.claim.region != "us-east-1":
        return False
    found = asked.backend.bucket(asked.bucket)
    return (
        found.acl == wanted.acl and bool(found.lock) >= bool(wanted.lock) and wanted.ownership in ("", found.ownership)
        and wanted.tags in ({}, found.tags)
    )


def head(asked: S3Request) -> Response:
    """Handle HeadBucket."""
    asked.backend.bucket(asked.bucket)
    return Response(status=200, headers={"x-amz-bucket-region": REGION})


def remove(asked: S3Request) -> Response:
    """Handle DeleteBucket."""
    asked.backend.remove(asked.bucket)
    return Response(status=204)


def location(asked: S3Request) -> Response:
    """Handle GetBucketLocation."""
    asked.backend.bucket(asked.bucket)
    return answer("LocationConstraint", REGION)


def versioning(asked: S3Request) -> Response:
    """Handle GetBucketVersioning and PutBucketVersioning."""
    backend = asked.backend
    bucket = backend.bucket(asked.bucket)
    if asked.method == "GET":
        return answer("VersioningConfiguration", [("Status", bucket.versioning or None)])
    wanted = read_versioning(asked.document())
    if bucket.lock and wanted != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning cannot be suspended with Object Lock")
    backend.set(bucket, "lock", versioning=wanted)
    return Response(status=200)


def tagging(asked: S3Request) -> Response:
    """Handle the Get, Put and Delete operations for bucket tags and object tags."""
    backend = asked.backend
    if not asked.key:
        bucket = backend.bucket(asked.bucket)
        if asked.method == "GET":
            if not bucket.tags:
                raise S3Error("NoSuchTagSet", BucketName=asked.bucket)
            return _tags(bucket.tags)
        backend.set(bucket, tags=_read_tags(asked, MAX_BUCKET_TAGS))
        return Response(status=204)
    found = require_content(asked, backend.object(asked.bucket, asked.key, asked.query.get("versionId", "")))
    if asked.method == "GET":
        return _tags(found.tags, version_header(found))
    tags = _read_tags(asked, MAX_OBJECT_TAGS)
    backend.describe(asked.bucket, found, lambda it: it.but(tags=tags))
    return Response(status=200 if asked.method == "PUT" else 204, headers=version_header(found))


def _read_tags(asked: S3Request, most: int) -> dict[str, str]:
    if asked.method == "DELETE":
        return {}
    return read_tagging(asked.document(), most)


def _tags(tags: dict[str, str], headers: dict[str, str] | None = None) -> Response:
    tag_set = [("Tag", [("Key", key), ("Value", tags[key])]) for key in sorted(tags)]
    return answer("Tagging", [("TagSet", tag_set)], headers)


LACKING = {
    "website": "NoSuchWebsiteConfiguration", "replication": "ReplicationConfigurationNotFoundError",
    "encryption": "ServerSideEncryptionConfigurationNotFoundError",
}
"""Unsupported settings, each with the error code that clients expect when it is not configured."""


def lacking(asked: S3Request) -> Response:
    """Handle an unsupported setting: Get finds none, Delete succeeds, and Put is rejected rather than ignored."""
    asked.backend.bucket(asked.bucket)
    name = next(it for it in LACKING if it in asked.query)
    if asked.method == "GET":
        raise S3Error(LACKING[name], BucketName=asked.bucket)
    if asked.method == "DELETE":
        return Response(status=204)
    raise S3Error("NotImplemented", f"Buckets have no {name}")


FIXED: dict[str, tuple[str, list[tuple[str, Any]]]] = {
    "accelerate": ("AccelerateConfiguration", []), "logging": ("BucketLoggingStatus", []),
    "notification": ("NotificationConfiguration", []),
    "requestPayment": ("RequestPaymentConfiguration", [("Payer", "BucketOwner")]),
}
"""Settings that are the same for every bucket, each with its response document."""


def fixed(asked: S3Request) -> Response:
    """Handle a fixed setting: Get returns its value and Put is rejected."""
    asked.backend.bucket(asked.bucket)
    name = next(it for it in FIXED if it in asked.query)
    if asked.method == "GET":
        return answer(*FIXED[name])
    raise S3Error("NotImplemented", f"The {name} of a bucket cannot be changed")
