"""The response header x-amz-expiration, which says when a lifecycle rule will expire an object."""

from __future__ import annotations

from urllib.parse import quote

from werkzeug.http import http_date

from p2pfs import errors
from p2pfs.core.buckets import lifecycle
from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.s3.request import S3Request

_LAST_S = 253_402_214_400
"""The last midnight that an HTTP date can express."""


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
