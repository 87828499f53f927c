"""The console's login cookie, and its protection from other pages of the same site.

`SameSite` does not tell ports or sibling host names apart, and a bucket's website may be served under either.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from werkzeug.wrappers import Request

ISOLATING_HEADERS = [("Cross-Origin-Resource-Policy", "same-origin"), ("Vary", "Cookie, Sec-Fetch-Site")]
"""These keep a session's response from other origins' pages, also if it comes from the browser's cache."""
_ANY_SESSION = re.compile(r"(^|;)\s*(__Host-)?p2pfs-([0-9]+|door)=")


def cookie_name(request: Request) -> str:
    """Return a cookie name that includes the port, because browsers send a cookie to every port of a host.

    No other host can set a cookie with the prefix `__Host-`, but it needs HTTPS.
    """
    port = request.host.rpartition(":")[2] if ":" in request.host else "door"
    return f"{'__Host-' if request.scheme == 'https' else ''}p2pfs-{port}"


def session_token(request: Request) -> str | None:
    """Return the unverified token of the cookie, unless another origin's page made the request or added a cookie."""
    if "Cookie" not in request.headers or is_embedded(request):
        return None
    tokens = set(request.cookies.getlist(cookie_name(request)))
    return tokens.pop() if len(tokens) == 1 else None


def is_embedded(request: Request) -> bool:
    """Return whether another origin's page loads this, as opposed to linking to it.

    Browsers say so only over HTTPS and to localhost. Elsewhere, ISOLATING_HEADERS withhold the response.
    """
    headers = request.headers
    return headers.get("Sec-Fetch-Site") in ("same-site", "cross-site") and headers.get("Sec-Fetch-Dest") != "document"


def isolate(request: Request, start_response: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `start_response` that adds ISOLATING_HEADERS if the request has a session."""
    if "HTTP_COOKIE" not in request.environ or session_token(request) is None:
        return start_response
    return lambda status, headers: start_response(status, [*headers, *ISOLATING_HEADERS])


def has_session_cookie(header: str) -> bool:
    """Return whether a Cookie header names the cookie of a console on any port."""
    return _ANY_SESSION.search(header) is not None
