"""Handlers for ACLs, bucket policies, public access blocks and ownership controls."""

from p2pfs import errors
from p2pfs.access.verbs import KEYSECRET, SecretRequest
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3.authorization import authorize_acl
from p2pfs.gateway.s3.request import S3Request, requested_version, update_version
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats.access import acls, policies, public_access
from p2pfs.s3_formats.access.public_access import BLOCK_SETTINGS, OWNERSHIPS, read_ownership
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import flag_at, read, value_at

OWNERSHIP = "x-amz-object-ownership"


def acl(request: S3Request) -> S3Response:
    """Handle GetBucketAcl, PutBucketAcl, GetObjectAcl and PutObjectAcl."""
    bucket = request.backend.bucket(request.bucket)
    obj = requested_version(request) if request.key else None
    if request.method == "GET":
        return xml_response("AccessControlPolicy", acls.to_document((obj or bucket).acl))
    new_acl = authorize_acl(request, bucket, acls.from_request(request.headers, request.document()))
    if obj is not None:
        update_version(request, lambda it: it if it.acl == new_acl else it.replace(acl=new_acl))
    elif new_acl != bucket.acl:
        if not request.principal.may(Right.ADMINISTER):
            raise S3Error("AccessDenied", "Changing access to a bucket requires the role admin")
        request.backend.change_bucket(request.bucket, lambda it: {"acl": authorize_acl(request, it, new_acl)})
    return S3Response(status=200)


def policy(request: S3Request) -> S3Response:
    """Handle GetBucketPolicy, PutBucketPolicy and DeleteBucketPolicy."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.policy:
            raise S3Error("NoSuchBucketPolicy", BucketName=request.bucket)
        return S3Response(bucket.policy.encode(), content_type="application/json")
    new_policy = read_policy(request.node, request.bucket, request.document()) if request.method == "PUT" else ""

    def decide(current: BucketInfo) -> dict[str, object]:
        public_access.check_policy(current, new_policy)
        return {"policy": new_policy}

    request.backend.change_bucket(request.bucket, decide)
    return S3Response(status=204)


def read_policy(node: NodeClient, bucket: str, body: bytes) -> str:
    """Return the text of a valid policy. Raises S3Error MalformedPolicy."""
    def get_role(access_key: str) -> str | None:
        try:
            return node.transport.call(KEYSECRET, SecretRequest(access_key)).key.role
        except errors.NotFound:
            return None

    try:
        text = body.decode()
    except UnicodeDecodeError:
        raise S3Error("MalformedPolicy", "The policy is not UTF-8") from None
    policies.validate(text, bucket, get_role)
    return text


def policy_status(request: S3Request) -> S3Response:
    """Handle GetBucketPolicyStatus."""
    bucket = request.backend.bucket(request.bucket)
    return xml_response("PolicyStatus", [("IsPublic", public_access.is_public(bucket))])


def public_access_block(request: S3Request) -> S3Response:
    """Handle GetPublicAccessBlock, PutPublicAccessBlock and DeletePublicAccessBlock."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.block:
            raise S3Error("NoSuchPublicAccessBlockConfiguration", BucketName=request.bucket)
        return xml_response("PublicAccessBlockConfiguration", [(name, bucket.block[name]) for name in BLOCK_SETTINGS])
    block = {}
    if request.method == "PUT":
        root = read(request.document(), "PublicAccessBlockConfiguration", " ".join(BLOCK_SETTINGS))
        block = {name: flag_at(root, name) for name in BLOCK_SETTINGS}
    request.backend.update_bucket(bucket, block=block)
    return S3Response(status=200 if block else 204)


def ownership(request: S3Request) -> S3Response:
    """Handle GetBucketOwnershipControls, PutBucketOwnershipControls and DeleteBucketOwnershipControls."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.ownership:
            raise S3Error("OwnershipControlsNotFoundError", BucketName=request.bucket)
        return xml_response("OwnershipControls", [("Rule", [("ObjectOwnership", bucket.ownership)])])
    setting = ""
    if request.method == "PUT":
        root = read(request.document(), "OwnershipControls", "Rule Rule/ObjectOwnership")
        setting = read_ownership(value_at(root, "Rule/ObjectOwnership") or "none")

    def decide(current: BucketInfo) -> dict[str, object]:
        if setting == OWNERSHIPS[0] and current.acl:
            raise S3Error("InvalidBucketAclWithObjectOwnership")
        return {"ownership": setting}

    request.backend.change_bucket(request.bucket, decide)
    return S3Response(status=200 if setting else 204)
