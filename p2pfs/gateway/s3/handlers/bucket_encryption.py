"""Handles GetBucketEncryption, PutBucketEncryption and DeleteBucketEncryption."""

from __future__ import annotations

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.buckets import default_encryption
from p2pfs.gateway.s3.auth.authorization import authorize
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.encryption_config import ROOT, from_xml, to_xml
from p2pfs.s3_formats.error_codes import S3Error


def configuration(request: S3Request) -> S3Response:
    """Read, set or remove a bucket's default encryption."""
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
    default_encryption.apply(request.node, request.backend, bucket, setting)
    return S3Response(status=200 if request.method == "PUT" else 204)
