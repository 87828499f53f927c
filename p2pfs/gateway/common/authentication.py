"""Who comes in: a token in the header `Authorization`, or in the cookie that a browser got for one."""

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
    """Browsers send a cookie to all ports of a host: each node has one of its own."""
    return f"p2pfs-{request.host.rpartition(':')[2] if ':' in request.host else 'door'}"


class Authenticator:
    """Turns what a request shows into rights."""

    def __init__(self, node: NodeClient, anonymous: str, names: str = "") -> None:
        """`names`: under which somebody may come without a token, besides those that only a local network has."""
        self._node = node
        self._names = frozenset(names.split())
        self._is_told = False
        self.everybody = ROLES.get(anonymous, Right(0))
        """What one may who shows nothing."""
        self._known: TtlCache[Right] = TtlCache(MAX_TOKENS)

    def rights(self, request: Request) -> Right:
        """What the sender may. Raises IdentityRefused for a token that is none, Forbidden for another site's page."""
        rights = self._authenticate(request)
        return self._of_anybody(request) if rights is None else rights

    def is_anonymous(self, request: Request) -> bool:
        """Does the request come without a valid token? Raises as `rights`."""
        return self._authenticate(request) is None

    def _authenticate(self, request: Request) -> Right | None:
        authorization = request.headers.get("Authorization")
        if authorization is not None:  # werkzeug takes one that it cannot read for none
            scheme, _, token = authorization.strip().partition(" ")
            if scheme.lower() != "bearer" or not token.strip():
                raise errors.IdentityRefused(
                    f"{scheme[:20]!r} lets nobody in here; `Authorization: Bearer TOKEN` does, and p2pfs-cli token "
                    "prints one"
                )
            return self._of_token(token.strip())  # no browser sends it by itself, so no page is behind this
        cookie = request.cookies.get(cookie_name(request)) if "Cookie" in request.headers else None
        if request.method not in SAFE:
            _check_origin(request, has_cookie=cookie is not None)
        if cookie is None:
            return None
        try:
            return self._of_token(cookie)
        except errors.IdentityRefused:
            return None  # an old cookie is no reason to refuse what everybody may have

    def _of_anybody(self, request: Request) -> Right:
        """Of who shows nothing. A page elsewhere may have its own name point here, and be the one that reads."""
        name = _host(request)
        if not self.everybody or _is_local(name) or name in self._names:
            return self.everybody
        if not self._is_told:
            log.warning("who comes without a token may not read under the name %s; see [gateway] names", name[:200])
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
    """What the visitor calls us, without the port."""
    host = request.host.lower()
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0].rstrip(".")


@functools.lru_cache(100)
def _is_local(name: str) -> bool:
    """An address, or a name that no stranger can make: it has no dot, or an end that is reserved for local networks."""
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(name)
        return True
    return "." not in name or name.endswith(LOCAL_ENDS)


def _check_origin(request: Request, has_cookie: bool) -> None:
    """A browser sends our cookie, and reaches what only this machine does, whoever's page asks it to.

    Only our own pages may change anything so. Without a cookie, who names no origin is a program.
    """
    origin = request.headers.get("Origin")
    if origin is None and not has_cookie:
        return
    scheme, _, host = (origin or "").partition("://")
    is_ours = host == request.host and scheme in ("https", request.scheme)  # https: a proxy may have taken it off
    if not is_ours or request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
        raise errors.Forbidden(
            f"a page of {(origin or 'an unnamed site')[:200]} may change nothing at {request.host}; programs send a "
            "token"
        )
