"""Handles a bucket's lifecycle rules, which expire objects, versions and uploads. The leader applies them."""

from __future__ import annotations

import os

from p2pfs.core.buckets.lifecycle import pack, unpack
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.lifecycle_xml import read_rules, rule_elements


def configuration(request: S3Request) -> S3Response:
    """Handle GetBucketLifecycleConfiguration, PutBucketLifecycleConfiguration and DeleteBucketLifecycle."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.lifecycle:
            raise S3Error("NoSuchLifecycleConfiguration", BucketName=request.bucket)
        elements = [("Rule", rule_elements(unpack(rule))) for rule in bucket.lifecycle]
        return xml_response("LifecycleConfiguration", elements)
    rules = read_rules(request.document()) if request.method == "PUT" else []
    request.backend.update_bucket(
        bucket, lifecycle=[pack({**rule, "id": rule["id"] or os.urandom(16).hex()}) for rule in rules]
    )
    request.backend.bucket(request.bucket)  # refreshes the cached rules, which x-amz-expiration uses
    return S3Response(status=200 if rules else 204)
