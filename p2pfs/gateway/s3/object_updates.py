"""Changes the tags, the ACL or the lock of the version that a request names."""

from __future__ import annotations

from collections.abc import Callable

from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.s3.object_responses import require_content
from p2pfs.gateway.s3.request import S3Request


def update_version(request: S3Request, update: Callable[[Object], Object]) -> Object:
    """Apply `update` to the version that `versionId` names, or else to the current one. Returns the result."""
    return request.backend.update_metadata(
        request.bucket, request.key, request.query.get("versionId", ""), lambda it: update(require_content(request, it))
    )
