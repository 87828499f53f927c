"""Authenticates HTTP requests by a bearer token in the `Authorization` header or in a browser's login cookie."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import time

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.core.auth.rights import ROLES, Right
from p2pfs.core.auth.tokens import Token
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.session_cookie import session_token
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache

log = logging.getLogger(__name__)

MAX_TOKENS = 1024
TOKEN_ID = "p2pfs.token_id"
"""The WSGI environ key for the ID of the request's token, once that is verified."""
LOCAL_SUFFIXES = (".localhost", ".local", ".internal", ".home.arpa")
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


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
    """Maps the credentials of a request to rights."""

    def __init__(self, node: NodeClient, anonymous: str, names: str = "") -> None:
        """`names` lists the host names, besides local ones, under which anonymous access is allowed."""
        self._node = node
        self._names = frozenset(names.split())
        self._has_warned = False
        self.anonymous_rights = ROLES.get(anonymous, Right(0))
        """The rights of an anonymous caller."""
        self._token_cache: TtlCache[Token] = TtlCache(MAX_TOKENS)

    def rights(self, request: Request) -> Right:
        """Return the caller's rights. Raises IdentityRefused for an invalid token, Forbidden for a cross-site write."""
        rights = self._authenticate(request)
        return self._rights_without_token(request) if rights is None else rights

    def is_anonymous(self, request: Request) -> bool:
        """Return whether the request has no valid token. Raises the same errors as `rights`."""
        return self._authenticate(request) is None

    def _authenticate(self, request: Request) -> Right | None:
        token = token_of(request)
        if token is not None and "Authorization" in request.headers:
            return self._token_rights(request, token)  # browsers never add this header, so there is no CSRF risk
        if request.method not in SAFE_METHODS:
            _check_origin(request, has_cookie=token is not None)
        if token is None:
            return None
        try:
            return self._token_rights(request, token)
        except errors.IdentityRefused:
            return None  # a stale cookie must not block anonymous access

    def _rights_without_token(self, request: Request) -> Right:
        """Return the anonymous rights, but only under a local or configured host name, to prevent DNS rebinding."""
        name = _host(request)
        if not self.anonymous_rights or _is_local(name) or name in self._names:
            return self.anonymous_rights
        if not self._has_warned:
            log.warning("anonymous clients may not read under the name %s; see [gateway] names", name[:200])
            self._has_warned = True
        return Right(0)

    def _token_rights(self, request: Request, token: str) -> Right:
        info = self._token_cache.get(token)
        if info is None:
            info = self._node.admit(token)
            self._token_cache.put(token, info, ttl_s=min(MAX_STALE_S, info.expires - time.time()))
        request.environ[TOKEN_ID] = info.id
        return ROLES[info.role]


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


def _check_origin(request: Request, has_cookie: bool) -> None:
    """Protect against CSRF: any site can make a browser send our cookie, or reach a server that is only local.

    Only same-origin pages may make changes. A request with neither a cookie nor an Origin header is not from a browser.
    """
    origin = request.headers.get("Origin")
    if origin is None and not has_cookie:
        return
    scheme, _, host = (origin or "").partition("://")
    is_same_origin = host == request.host and scheme in ("https", request.scheme)  # a proxy may have terminated TLS
    if not is_same_origin or request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
        raise errors.Forbidden(
            f"a page from {(origin or 'an unnamed site')[:200]} may not write to {request.host}; programs send a "
            "token"
        )
