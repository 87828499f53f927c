"""The response headers, errors and updates that the handlers of objects share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from urllib.parse import quote

from werkzeug.http import http_date

from p2pfs import errors
from p2pfs.buckets import lifecycle
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.object_headers import marker_headers
from p2pfs.gateway.s3.request import S3Request
from p2pfs.s3_formats.checksums import ALGORITHMS
from p2pfs.s3_formats.error_codes import S3Error

_LAST_S = 253_402_214_400
"""The last midnight that an HTTP date can express."""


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


# --- object updates ------------------------------------------------------------------------------------
# Changes the tags, the ACL or the lock of the version that a request names.

def update_version(request: S3Request, update: Callable[[Object], Object]) -> Object:
    """Apply `update` to the version that `versionId` names, or else to the current one. Returns the result."""
    return request.backend.update_metadata(
        request.bucket, request.key, request.query.get("versionId", ""), lambda it: update(require_content(request, it))
    )


# --- expiration header ---------------------------------------------------------------------------------
# The response header x-amz-expiration, which says when a lifecycle rule will expire an object.

def expiration_header(request: S3Request, obj: Object) -> dict[str, str]:
    """Return the header from the rule that expires the object first. A noncurrent version has none."""
    try:
        stored = request.backend.cached_bucket(request.bucket).lifecycle  # authorization has just cached it
        if not stored or (first := _first_expiry(stored, obj)) is None:
            return {}
        if "versionId" in request.query and request.backend.object(request.bucket, obj.key).id != obj.id:
            return {}
    except errors.P2pfsError:
        return {}  # the key has no current version; and a write that has succeeded must not fail for this
    return {"x-amz-expiration": f'expiry-date="{http_date(first[0])}", rule-id="{quote(first[1])}"'}


def _first_expiry(stored: list[lifecycle.Rule], obj: Object) -> tuple[int, str] | None:
    """Return the Unix time of the earliest expiry, and its rule's ID."""
    expiries = ((lifecycle.expiration_ms(rule, obj), rule["id"]) for rule in lifecycle.active_rules(stored))
    due = ((at_ms // 1000, name) for at_ms, name in expiries if at_ms is not None and at_ms // 1000 <= _LAST_S)
    return min(due, default=None)
