"""A minimal WSGI response for S3. werkzeug's has features that S3 does not need, and cost a sixth of a small GET."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any
from wsgiref.types import WSGIEnvironment

from p2pfs.gateway.http.streaming import RangeBody
from p2pfs.s3_formats.xml_documents import document

NO_CONTENT = frozenset((HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED))
_STATUS_LINES = {int(status): f"{int(status)} {status.phrase}" for status in HTTPStatus}


class S3Response:
    """A WSGI application that sends one response."""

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
