"""Answers a GET or HEAD for one site: redirects, index documents, and the error document."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Mapping
from typing import Any

from p2pfs.core.auth.rights import Right
from p2pfs.gateway.s3.auth import authorization
from p2pfs.gateway.s3.handlers import get_object
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.gateway.website import redirects
from p2pfs.gateway.website.redirects import Url
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION

SELECTING_HEADERS = frozenset((
    "range", "if-range", "if-match", "if-none-match", "if-modified-since", "if-unmodified-since",
))
"""These apply to the page that was asked for, and not to an error document."""
_SELECTION_FAILURES = (304, 412, 416)
_DESCRIBING = ("Content-", "Cache-Control")
"""The headers of an error document that also hold for the error."""


class Site:
    """One anonymous request to a bucket with a website configuration."""

    def __init__(self, request: S3Request, website: Mapping[str, Any], url: Url) -> None:
        self._request = request
        self._website = website
        self._url = url

    def page(self) -> S3Response:
        """Return the object or a redirect. Raises S3Error, and the node's errors."""
        if redirect := redirects.by_rule(self._website, self._url):
            return redirect
        key, suffix = self._url.key, self._website["IndexDocument"]["Suffix"]
        if not key or key.endswith("/"):
            return self._object_or_redirect(key + suffix)
        try:
            return self._object_or_redirect(key)
        except S3Error as error:
            # A denial may stand for a missing key. Treating both alike reveals nothing about private objects.
            if error.code in ("NoSuchKey", "AccessDenied") and self._is_readable(f"{key}/{suffix}"):
                return redirects.to_folder(self._url)
            raise

    def error_page(self, error: S3Error) -> S3Response | None:
        """Return the site's own response to a failure of `page`, if it has one that anyone may read."""
        if redirect := redirects.by_rule(self._website, self._url, error.status):
            return redirect
        if "ErrorDocument" not in self._website or not 400 <= error.status < 500:
            return None
        with contextlib.suppress(S3Error):
            document = self._read(self._website["ErrorDocument"]["Key"], self._request.method)
            headers = {name: value for name, value in document.headers.items() if name.startswith(_DESCRIBING)}
            return S3Response(document.content, error.status, {**headers, **error.headers})
        return None

    def _object_or_redirect(self, key: str) -> S3Response:
        try:
            response = self._read(key, self._request.method, is_selective=True)
        except S3Error as error:
            if error.status not in _SELECTION_FAILURES:
                raise
            response = self._read(key, "HEAD")  # a redirect precedes conditions and ranges (RFC 9110, 13.2.1)
            if REDIRECT_LOCATION not in response.headers:
                raise
        location = response.headers.get(REDIRECT_LOCATION)
        return response if location is None else redirects.to_location(location)

    def _is_readable(self, key: str) -> bool:
        try:
            self._read(key, "HEAD")
        except S3Error:
            return False
        return True

    def _read(self, key: str, method: str, is_selective: bool = False) -> S3Response:
        """Run GetObject or HeadObject, authorized as on the S3 port."""
        request = copy.copy(self._request)
        request.method, request.address = method, request.address._replace(key=key)
        if not is_selective:
            request.headers = {name: value for name, value in request.headers.items() if name not in SELECTING_HEADERS}
        authorization.authorize(request, Right.READ, "GetObject", request.bucket, key)
        return get_object.get(request)
