"""The response header x-amz-expiration, which says when a lifecycle rule will expire an object."""

from __future__ import annotations

from urllib.parse import quote

from werkzeug.http import http_date

from p2pfs import errors
from p2pfs.core.meta import lifecycle
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.rows import Object

_LAST_S = 253_402_214_400
"""The last midnight that an HTTP date can express."""


def expiration_header(request: S3Request, obj: Object) -> dict[str, str]:
    """Return the header for the current version of an object, from the rule that expires it first."""
    try:
        stored = request.backend.cached_bucket(request.bucket).lifecycle  # authorization has just cached it
    except errors.P2pfsError:
        return {}  # a write that has succeeded must not fail for this
    if not stored or "versionId" in request.query:
        return {}
    expiries = ((lifecycle.expiry_ms(rule, obj.key, vars(obj)), rule["id"]) for rule in lifecycle.active_rules(stored))
    due = [(at_ms // 1000, name) for at_ms, name in expiries if at_ms is not None and at_ms // 1000 <= _LAST_S]
    if not due:
        return {}
    at_s, name = min(due)
    return {"x-amz-expiration": f'expiry-date="{http_date(at_s)}", rule-id="{quote(name)}"'}
