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
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import HOLDS_S, TtlCache

log = logging.getLogger(__name__)

MAX_TOKENS = 1024
LOCAL_ENDS = (".localhost", ".local", ".internal", ".home.arpa")
SAFE = frozenset({"GET", "HEAD", "OPTIONS"})


def cookie_name(request: Request) -> str:
    """Return a cookie name that includes the port, because browsers send a cookie to every port of a host."""
    return f"p2pfs-{request.host.rpartition(':')[2] if ':' in request.host else 'door'}"


class Authenticator:
    """Maps the credentials of a request to rights."""

    def __init__(self, node: NodeClient, anonymous: str, names: str = "") -> None:
        """`names` lists the host names, besides local ones, under which anonymous access is allowed."""
        self._node = node
        self._names = frozenset(names.split())
        self._is_told = False
        self.everybody = ROLES.get(anonymous, Right(0))
        """The rights of an anonymous caller."""
        self._known: TtlCache[Right] = TtlCache(MAX_TOKENS)

    def rights(self, request: Request) -> Right:
        """Return the caller's rights. Raises IdentityRefused for an invalid token, Forbidden for a cross-site write."""
        rights = self._authenticate(request)
        return self._of_anybody(request) if rights is None else rights

    def is_anonymous(self, request: Request) -> bool:
        """Return whether the request has no valid token. Raises the same errors as `rights`."""
        return self._authenticate(request) is None

    def _authenticate(self, request: Request) -> Right | None:
        authorization = request.headers.get("Authorization")
        if authorization is not None:  # werkzeug would treat a header that it cannot parse as absent
            scheme, _, token = authorization.strip().partition(" ")
            if scheme.lower() != "bearer" or not token.strip():
                raise errors.IdentityRefused(
                    f"{scheme[:20]!r} is not supported; send `Authorization: Bearer TOKEN`; p2pfs-cli token "
                    "prints one"
                )
            return self._of_token(token.strip())  # browsers never add this header themselves, so there is no CSRF risk
        cookie = request.cookies.get(cookie_name(request)) if "Cookie" in request.headers else None
        if request.method not in SAFE:
            _check_origin(request, has_cookie=cookie is not None)
        if cookie is None:
            return None
        try:
            return self._of_token(cookie)
        except errors.IdentityRefused:
            return None  # a stale cookie must not block anonymous access

    def _of_anybody(self, request: Request) -> Right:
        """Return the anonymous rights, but only under a local or configured host name, to prevent DNS rebinding."""
        name = _host(request)
        if not self.everybody or _is_local(name) or name in self._names:
            return self.everybody
        if not self._is_told:
            log.warning("anonymous clients may not read under the name %s; see [gateway] names", name[:200])
            self._is_told = True
        return Right(0)

    def _of_token(self, token: str) -> Right:
        rights = self._known.find(token)
        if rights is None:
            admitted = self._node.admit(token)
            rights = ROLES[admitted.role]
            self._known.keep(token, rights, holds_s=min(HOLDS_S, admitted.expires - time.time()))
        return rights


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
    return "." not in name or name.endswith(LOCAL_ENDS)


def _check_origin(request: Request, has_cookie: bool) -> None:
    """Protect against CSRF: any site can make a browser send our cookie, or reach a server that is only local.

    Only same-origin pages may make changes. A request with neither a cookie nor an Origin header is not from a browser.
    """
    origin = request.headers.get("Origin")
    if origin is None and not has_cookie:
        return
    scheme, _, host = (origin or "").partition("://")
    is_ours = host == request.host and scheme in ("https", request.scheme)  # a proxy may have terminated TLS
    if not is_ours or request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
        raise errors.Forbidden(
            f"a page from {(origin or 'an unnamed site')[:200]} may not write to {request.host}; programs send a "
            "token"
        )
