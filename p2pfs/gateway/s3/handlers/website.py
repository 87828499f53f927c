"""Handles a bucket's website configuration. `gateway/website` serves the sites."""

from __future__ import annotations

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.s3.auth.authorization import authorize
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.website_config import read_website, to_elements


def configuration(request: S3Request) -> S3Response:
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
