"""The HTTP validators and headers that describe a version of an object."""

import functools
from datetime import UTC, datetime

from werkzeug.http import http_date

from p2pfs.buckets.rows import Object
from p2pfs.gateway.http.conditional import Validators

_http_date = functools.lru_cache(1024)(http_date)


def validators(obj: Object) -> Validators:
    """Return the ETag and the write time, truncated to seconds."""
    return Validators(obj.etag, datetime.fromtimestamp(obj.at // 1000, UTC))


def validator_headers(obj: Object) -> dict[str, str]:
    """Return the ETag and Last-Modified response headers."""
    return {"ETag": f'"{obj.etag}"', "Last-Modified": _http_date(obj.at // 1000)}


def marker_headers(marker: Object) -> dict[str, str]:
    """Return the response headers for a delete marker."""
    return {"x-amz-delete-marker": "true", "x-amz-version-id": marker.version_id}
