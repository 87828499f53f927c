"""Handles GetBucketEncryption, PutBucketEncryption and DeleteBucketEncryption."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.buckets import default_encryption
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3.auth.authorization import authorize
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.xml_documents import XmlContent, flag_at, read, value_at

ROOT = "ServerSideEncryptionConfiguration"
_DEFAULT, _BLOCKED = "ApplyServerSideEncryptionByDefault", "BlockedEncryptionTypes"
_ELEMENTS = (
    f"Rule Rule/{_DEFAULT} Rule/{_DEFAULT}/SSEAlgorithm Rule/{_DEFAULT}/KMSMasterKeyID Rule/BucketKeyEnabled "
    f"Rule/{_BLOCKED} Rule/{_BLOCKED}/EncryptionType*"
)


def configuration(request: S3Request) -> S3Response:
    """Read, set or remove a bucket's default encryption."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.encryption:
            raise S3Error("ServerSideEncryptionConfigurationNotFoundError", BucketName=request.bucket)
        return xml_response(ROOT, _to_xml(bucket.encryption))
    if request.method == "DELETE":
        if not bucket.encryption:
            return S3Response(status=204)
        authorize(request, Right.ADMINISTER, "PutEncryptionConfiguration", request.bucket)
    setting = from_xml(request.document()) if request.method == "PUT" else {}
    default_encryption.apply(request.node, request.backend, bucket, setting)
    return S3Response(status=200 if request.method == "PUT" else 204)


def from_xml(body: bytes) -> dict[str, Any]:
    """Parse a ServerSideEncryptionConfiguration. Raises S3Error."""
    rule = read(body, ROOT, _ELEMENTS).find("Rule")
    if rule is None or (rule.find(_DEFAULT) is None and rule.find(_BLOCKED) is None):
        raise S3Error("MalformedXML", f"There must be one Rule, with {_DEFAULT} or {_BLOCKED}")
    setting = {}
    if (default := rule.find(_DEFAULT)) is not None:
        algorithm, key_id = value_at(default, "SSEAlgorithm"), value_at(default, "KMSMasterKeyID")
        setting = default_encryption.new_default(algorithm, key_id)
    if flag_at(rule, "BucketKeyEnabled"):
        setting["bucket_key"] = True
    if blocked := {(it.text or "").strip() for it in rule.iterfind(f"{_BLOCKED}/EncryptionType")}:
        if blocked not in ({"NONE"}, {"SSE-C"}):
            raise S3Error("MalformedXML", "EncryptionType must be either NONE or SSE-C")
        setting["blocks_sse_c"] = blocked == {"SSE-C"}
    return setting


def _to_xml(setting: Mapping[str, Any]) -> XmlContent:
    """Return the content of a ServerSideEncryptionConfiguration."""
    default = [("SSEAlgorithm", setting.get("sse")), ("KMSMasterKeyID", setting.get("key_id", setting.get("key")))]
    blocked = [("EncryptionType", "SSE-C" if setting.get("blocks_sse_c") else "NONE")]
    return [("Rule", [
        (_DEFAULT, default if "sse" in setting else None), ("BucketKeyEnabled", setting.get("bucket_key", False)),
        (_BLOCKED, blocked if "blocks_sse_c" in setting else None),
    ])]
