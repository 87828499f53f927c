"""The response to an S3 request, and the headers that the handlers of objects share."""

from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import quote
from wsgiref.types import WSGIEnvironment

from werkzeug.http import http_date

from p2pfs import errors
from p2pfs.buckets import lifecycle
from p2pfs.buckets.rows import Object
from p2pfs.gateway.http.streaming import RangeBody
from p2pfs.gateway.s3.request import S3Request
from p2pfs.s3_formats.checksums import ALGORITHMS
from p2pfs.s3_formats.xml_documents import document

NO_CONTENT = frozenset((HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED))
_STATUS_LINES = {int(status): f"{int(status)} {status.phrase}" for status in HTTPStatus}
_LAST_S = 253_402_214_400
"""The last midnight that an HTTP date can express."""


class S3Response:
    """A WSGI application that sends one response. werkzeug's has more than S3 needs, and cost a sixth of a small GET.
    """

    # For the access log and metrics:
    error_code = ""
    operation = ""
    """Set if the request is no S3 operation."""
    deletions: Iterable[tuple[str, str, str]] = ()
    """The key, version ID and error code of each object of a DeleteObjects."""

    def __init__(
        self, content: bytes | RangeBody = b"", status: int = 200, headers: Mapping[str, str] | None = None,
        content_type: str = "",
    ) -> None:
        self.status_code = status
        self.headers = dict(headers or {})
        if content_type:
            self.headers["Content-Type"] = content_type
        if status not in NO_CONTENT:
            self.headers["Content-Length"] = str(content.length if isinstance(content, RangeBody) else len(content))
        self.content = content

    def __call__(self, environ: WSGIEnvironment, start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Start the response and return its body."""
        start_response(_STATUS_LINES[self.status_code], [*self.headers.items()])
        return self.content if isinstance(self.content, RangeBody) else (self.content,)


def xml_response(name: str, content: Any, headers: Mapping[str, str] | None = None, status: int = 200) -> S3Response:
    """Build a response whose body is an XML document with the root element `name`."""
    return S3Response(document(name, content), status, headers, content_type="application/xml")


def checksum_headers(sums: Mapping[str, str]) -> dict[str, str]:
    """Return the headers for the stored checksum of an object or part, and for its type."""
    headers = {ALGORITHMS[name].header: value for name, value in sums.items() if name in ALGORITHMS}
    return {**headers, "x-amz-checksum-type": sums.get("type", "FULL_OBJECT")} if headers else {}


def version_header(obj: Object) -> dict[str, str]:
    """Return the `x-amz-version-id` header, unless this is the null version."""
    return {} if obj.is_null else {"x-amz-version-id": obj.version_id}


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
