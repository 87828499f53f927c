"""Handlers for ACLs, bucket policies, public access blocks and ownership controls."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.s3 import acls, policies
from p2pfs.gateway.s3.access import opening
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.objects import answer, require_content
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.xml_documents import flag_at, read, value_at

OWNERSHIP = "x-amz-object-ownership"
OWNERSHIPS = ("BucketOwnerEnforced", "BucketOwnerPreferred", "ObjectWriter")
"""BucketOwnerEnforced disables ACLs. Otherwise the values are equivalent, since all access keys share one owner."""
BLOCKS = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")


def acl(request: S3Request) -> Response:
    """Handle GetBucketAcl, PutBucketAcl, GetObjectAcl and PutObjectAcl."""
    bucket = request.backend.bucket(request.bucket)
    found = None
    if request.key:
        found = require_content(
            request, request.backend.object(request.bucket, request.key, request.query.get("versionId", ""))
        )
    if request.method == "GET":
        return answer("AccessControlPolicy", acls.to_document((found or bucket).acl))
    wanted = opening(request, bucket, acls.of_request(request.headers, request.document()))
    if found is not None:
        if wanted != found.acl:
            request.backend.describe(request.bucket, found, lambda it: it.but(acl=wanted))
    elif wanted != bucket.acl:
        if not request.may(Right.ADMINISTER):
            raise S3Error("AccessDenied", "Changing access to a bucket requires the role admin")
        request.backend.set(bucket, "block", "ownership", acl=wanted)
    return Response(status=200)


def policy(request: S3Request) -> Response:
    """Handle GetBucketPolicy, PutBucketPolicy and DeleteBucketPolicy."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.policy:
            raise S3Error("NoSuchBucketPolicy", BucketName=request.bucket)
        return Response(bucket.policy.encode(), content_type="application/json")
    wanted = _read_policy(request) if request.method == "PUT" else ""
    if bucket.block.get("BlockPublicPolicy") and policies.is_public(wanted):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public policies")
    request.backend.set(bucket, "block", policy=wanted)
    return Response(status=204)


def _read_policy(request: S3Request) -> str:
    def role_of(access_key: str) -> str | None:
        try:
            return str(request.node.signer(access_key)["role"])
        except errors.NotFound:
            return None

    try:
        text = request.document().decode()
    except UnicodeDecodeError:
        raise S3Error("MalformedPolicy", "The policy is not UTF-8") from None
    policies.validate(text, request.bucket, role_of)
    return text


def policy_status(request: S3Request) -> Response:
    """Handle GetBucketPolicyStatus. A bucket counts as public if it has a non-private ACL or a public policy."""
    bucket = request.backend.bucket(request.bucket)
    return answer("PolicyStatus", [("IsPublic", bool(bucket.acl) or policies.is_public(bucket.policy))])


def public_access_block(request: S3Request) -> Response:
    """Handle GetPublicAccessBlock, PutPublicAccessBlock and DeletePublicAccessBlock."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.block:
            raise S3Error("NoSuchPublicAccessBlockConfiguration", BucketName=request.bucket)
        return answer("PublicAccessBlockConfiguration", [(name, bucket.block[name]) for name in BLOCKS])
    block = {}
    if request.method == "PUT":
        root = read(request.document(), "PublicAccessBlockConfiguration", " ".join(BLOCKS))
        block = {name: flag_at(root, name) for name in BLOCKS}
    request.backend.set(bucket, block=block)
    return Response(status=200 if block else 204)


def ownership(request: S3Request) -> Response:
    """Handle GetBucketOwnershipControls, PutBucketOwnershipControls and DeleteBucketOwnershipControls."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.ownership:
            raise S3Error("OwnershipControlsNotFoundError", BucketName=request.bucket)
        return answer("OwnershipControls", [("Rule", [("ObjectOwnership", bucket.ownership)])])
    wanted = ""
    if request.method == "PUT":
        root = read(request.document(), "OwnershipControls", "Rule Rule/ObjectOwnership")
        wanted = read_ownership(value_at(root, "Rule/ObjectOwnership") or "none")
    if wanted == OWNERSHIPS[0] and bucket.acl:
        raise S3Error("InvalidBucketAclWithObjectOwnership")
    request.backend.set(bucket, "acl", ownership=wanted)
    return Response(status=200 if wanted else 204)


def read_ownership(text: str) -> str:
    """Return `text` if it is empty or a valid ObjectOwnership value. Otherwise raise S3Error MalformedXML."""
    if text and text not in OWNERSHIPS:
        raise S3Error("MalformedXML", f"ObjectOwnership must be one of {', '.join(OWNERSHIPS)}")
    return text
