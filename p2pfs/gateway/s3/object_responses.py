"""Response headers and errors that the handlers of objects share."""

from __future__ import annotations

from collections.abc import Mapping

from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.buckets.object_headers import marker_headers
from p2pfs.gateway.s3.request import S3Request
from p2pfs.s3_formats.checksums import ALGORITHMS
from p2pfs.s3_formats.error_codes import S3Error


def require_content(request: S3Request, obj: Object) -> Object:
    """Return a version. Raises S3Error MethodNotAllowed if it is a delete marker."""
    if not obj.cid:
        raise S3Error(
            "MethodNotAllowed", headers=marker_headers(obj), Method=request.method, ResourceType="DeleteMarker"
        )
    return obj


def requested_version(request: S3Request) -> Object:
    """Return the version that `versionId` names, or else the current one. Raises S3Error, also for a delete marker."""
    version_id = request.query.get("versionId", "")
    return require_content(request, request.backend.object(request.bucket, request.key, version_id))


def checksum_headers(sums: Mapping[str, str]) -> dict[str, str]:
    """Return the headers for the stored checksum of an object or part, and for its type."""
    headers = {ALGORITHMS[name].header: value for name, value in sums.items() if name in ALGORITHMS}
    return {**headers, "x-amz-checksum-type": sums.get("type", "FULL_OBJECT")} if headers else {}


def version_header(obj: Object) -> dict[str, str]:
    """Return the `x-amz-version-id` header, unless this is the null version."""
    return {} if obj.is_null else {"x-amz-version-id": obj.version_id}
