"""Authenticates HTTP requests by a bearer token or by the console's login cookie, which it protects from other pages.

The cookie's `SameSite` does not tell ports or sibling host names apart, and a bucket's website may be under either.
"""

import contextlib
import functools
import ipaddress
import logging
import re
from collections.abc import Callable
from typing import Any

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import ANONYMOUS, Principal
from p2pfs.gateway.common.credentials import Credentials
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.protocol.rights import ROLES

log = logging.getLogger(__name__)

PRINCIPAL = "p2pfs.principal"
"""The WSGI environ key for the caller, once it is authenticated."""
LOCAL_SUFFIXES = (".localhost", ".local", ".internal", ".home.arpa")
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP", "Via")

ISOLATING_HEADERS = [("Cross-Origin-Resource-Policy", "same-origin"), ("Vary", "Cookie, Sec-Fetch-Site")]
"""These keep a session's response from other origins' pages, also if it comes from the browser's cache."""
_ANY_SESSION = re.compile(r"(^|;)\s*(__Host-)?p2pfs-([0-9]+|door)=")


def token_of(request: Request) -> str | None:
    """Return the unverified token of the `Authorization` header, or else of the cookie. Raises IdentityRefused."""
    authorization = request.headers.get("Authorization")  # werkzeug would treat one that it cannot parse as absent
    if authorization is None:
        return session_token(request)
    scheme, _, token = authorization.strip().partition(" ")
    if scheme.lower() != "bearer" or not token.strip():
        raise errors.IdentityRefused(
            f"{scheme[:20]!r} is not supported; send `Authorization: Bearer TOKEN`; p2pfs-cli token prints one"
        )
    return token.strip()


class Authenticator:
    """Maps the credentials of a request to a principal."""

    def __init__(self, node: NodeClient, anonymous: str, names: str = "", accepts_keys: bool = True) -> None:
        """`names` lists the host names, besides local ones, under which anonymous access is allowed."""
        self.credentials = Credentials(node)
        self._names = frozenset(names.split())
        self._accepts_keys = accepts_keys
        self._has_warned = False
        self.anonymous = Principal(anonymous) if anonymous in ROLES else ANONYMOUS
        """A caller without credentials."""

    def principal(self, request: Request, is_for_status: bool = False) -> Principal:
        """Return the caller. Raises IdentityRefused for an invalid token, and Forbidden for a cross-site write.

        Raises Unready for a token whose revocation the node may have missed, unless the request is only for the status.
        """
        token = token_of(request)
        check_origin(request)
        try:
            principal = self._without_token(request) if token is None else self._bearer(token)
        except errors.IdentityRefused:
            if "Authorization" in request.headers:
                raise
            principal = self._without_token(request)  # a stale cookie must not block anonymous access
        if principal.doubt and not is_for_status:
            doubt, principal = principal.doubt, self._without_token(request)
            if not (principal.role and request.method in SAFE_METHODS):
                raise errors.Unready(
                    "this node cannot tell whether your token was revoked; one that you make here now works "
                    f"(p2pfs-cli web, or token): {doubt}"
                )
        request.environ[PRINCIPAL] = principal
        return principal

    def _bearer(self, token: str) -> Principal:
        principal = self.credentials.bearer(token)
        if principal.access_key and not (self._accepts_keys or principal.user):  # another node may have admitted it
            raise errors.IdentityRefused("access keys cannot log in here: [gateway] key_login is off")
        return principal

    def _without_token(self, request: Request) -> Principal:
        """Give the anonymous role only under a local or configured host name, to prevent DNS rebinding."""
        name = _host(request)
        if not self.anonymous.role or _is_local(name) or name in self._names:
            return self.anonymous
        if not self._has_warned:
            log.warning("anonymous clients may not read under the name %s; see [gateway] names", name[:200])
            self._has_warned = True
        return ANONYMOUS


def is_from_this_machine(request: Request) -> bool:
    """Return whether a program on this machine asks for itself: not a proxy, nor a page under a rebound name."""
    is_forwarded = any(name in request.headers for name in _PROXY_HEADERS)
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(request.remote_addr or "")
        is_loopback = (getattr(address, "ipv4_mapped", None) or address).is_loopback
        return is_loopback and not is_forwarded and _is_local(_host(request))
    return False


def _host(request: Request) -> str:
    """Return the host name that the client used, without the port."""
    host = request.host.lower()
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0].rstrip(".")


@functools.lru_cache(100)
def _is_local(name: str) -> bool:
    """Return whether the name is outside public DNS: an IP address, a name without a dot, or a reserved local domain.
    """
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(name)
        return True
    return "." not in name or name.endswith(LOCAL_SUFFIXES)


def check_origin(request: Request) -> None:
    """Protect against CSRF: any site can make a browser send our cookie, or reach a server that is only local.

    Only same-origin pages may make changes. A request with neither a cookie nor an Origin header is not from a browser.
    """
    if request.method in SAFE_METHODS or request.headers.get("Authorization", "").strip().lower().startswith("bearer "):
        return  # browsers never add that header by themselves
    origin = request.headers.get("Origin")
    if origin is None and session_token(request) is None:
        return
    scheme, _, host = (origin or "").partition("://")
    is_same_origin = host == request.host and scheme in ("https", request.scheme)  # a proxy may have terminated TLS
    if not is_same_origin or request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
        raise errors.Forbidden(
            f"a page from {(origin or 'an unnamed site')[:200]} may not write to {request.host}; programs send a "
            "token"
        )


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
