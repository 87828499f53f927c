"""The per-request context that handlers receive: the request, the caller's rights and the node client."""

from __future__ import annotations

import functools
from collections.abc import Callable
from urllib.parse import unquote_to_bytes

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.core.auth import rights
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.authentication import Authenticator
from p2pfs.gateway.common.node_client import NodeClient

Guard = Callable[[NodeClient, Request, Callable[[], bool]], NodeClient]
"""Wraps a client so that it hides restricted buckets when the function says that the caller is anonymous."""


class RequestContext:
    """The state of one request. The path and the caller's rights are evaluated on first use."""

    def __init__(self, request: Request, node: NodeClient, authenticator: Authenticator, guard: Guard) -> None:
        self.request = request
        self.node = node
        self.unguarded_node = node
        """The client for a request whose credential is not a token, such as a share link."""
        if authenticator.anonymous_rights:
            self.node = guard(node, request, functools.partial(authenticator.is_anonymous, request))
        self._authenticator = authenticator
        self._guard = guard

    @functools.cached_property
    def segments(self) -> list[str]:
        """The percent-decoded path segments. Bytes that are not valid UTF-8 become surrogates.

        A slash encoded as %2F stays inside its segment.
        """
        path = self.request.environ["RAW_URI"].partition("?")[0]
        return [unquote_to_bytes(segment).decode("utf-8", "surrogateescape") for segment in path[1:].split("/")]

    @functools.cached_property
    def rights(self) -> Right:
        """The caller's rights. Raises IdentityRefused or Forbidden."""
        return self._authenticator.rights(self.request)

    @property
    def shared_node(self) -> NodeClient:
        """The client to use for a response that is shared with other, possibly anonymous, callers."""
        return self._guard(self.node, self.request, lambda: True) if self.is_public else self.node

    @property
    def is_anonymous(self) -> bool:
        """Whether the request has no valid token. Raises the same errors as `rights`."""
        return self._authenticator.is_anonymous(self.request)

    @property
    def is_public(self) -> bool:
        """Whether anonymous reads are allowed, in which case shared caches may store the response."""
        return Right.READ in self._authenticator.anonymous_rights

    @property
    def role(self) -> str:
        """The caller's role, for the node to enforce, since the gateway's control socket has more rights."""
        return next(role for role in reversed(rights.ROLES) if rights.ROLES[role] in self.rights)

    def require(self, right: Right) -> None:
        """Require a right. Raises IdentityRefused if the caller has no rights at all, and Forbidden otherwise."""
        reason = rights.denial_reason(right, self.rights)
        if reason is not None and not self.rights:
            raise errors.IdentityRefused(
                "a token is needed: `p2pfs-cli web` opens this in a browser, `p2pfs-cli token` prints one for programs "
                "(Authorization: Bearer TOKEN)"
            )
        if reason is not None:
            raise errors.Forbidden(f"this {reason}")
