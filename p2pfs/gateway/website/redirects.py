"""Builds a site's redirects. A visitor's path and query are escaped, and never decide the host of a Location."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote

from p2pfs.gateway.s3.response import S3Response

_URL_SYNTAX = "%/:?#[]@!$&'()*+,;="


class Url(NamedTuple):
    """The URL that a visitor asked for."""

    scheme: str
    host: str
    """The validated Host header."""
    key: str
    """The decoded path without its first slash."""
    query: str
    """The query string, not decoded."""


def by_rule(website: Mapping[str, Any], url: Url, error_status: int | None = None) -> S3Response | None:
    """Apply the first rule that matches, either before the object is read or after that failed with `error_status`."""
    if "RedirectAllRequestsTo" in website:
        return _apply(website["RedirectAllRequestsTo"], url, "")
    for rule in website.get("RoutingRules", ()):
        condition = rule.get("Condition", {})
        prefix, status = condition.get("KeyPrefixEquals", ""), condition.get("HttpErrorCodeReturnedEquals")
        if url.key.startswith(prefix) and (status and int(status)) == error_status:
            return _apply(rule["Redirect"], url, prefix)
    return None


def _apply(redirect: Mapping[str, str], url: Url, prefix: str) -> S3Response:
    # As on Amazon S3, a replacement may start a query or fragment: single-page applications use `#!/`.
    if "ReplaceKeyWith" in redirect:
        path = quote(redirect["ReplaceKeyWith"], _URL_SYNTAX)
    elif "ReplaceKeyPrefixWith" in redirect:
        path = quote(redirect["ReplaceKeyPrefixWith"], _URL_SYNTAX) + quote(url.key.removeprefix(prefix))
    else:
        path = quote(url.key)
    scheme = redirect.get("Protocol", url.scheme)
    host = redirect.get("HostName", url.host if scheme == url.scheme else url.host.partition(":")[0])
    location = _with_query(f"{scheme}://{host.removesuffix('/')}/{path}", url.query)
    return S3Response(status=int(redirect.get("HttpRedirectCode", 301)), headers={"Location": location})


def to_folder(url: Url) -> S3Response:
    """Redirect from `/dir` to `/dir/`."""
    path = quote(url.key)
    if path.startswith("/"):
        path = f"%2F{path[1:]}"  # browsers would read `//name/` as another host
    return S3Response(status=302, headers={"Location": _with_query(f"/{path}/", url.query)})


def to_location(location: str) -> S3Response:
    """Redirect to an object's `x-amz-website-redirect-location`."""
    with contextlib.suppress(UnicodeError):
        location = location.encode("latin-1").decode()  # header bytes arrive as Latin-1, a form's text as UTF-8
    return S3Response(status=301, headers={"Location": quote(location, _URL_SYNTAX, errors="replace")})


def _with_query(location: str, query: str) -> str:
    if not query or "?" in location or "#" in location:
        return location
    return f"{location}?{quote(query, _URL_SYNTAX, 'latin-1')}"
