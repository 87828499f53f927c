"""The per-request context that handlers receive: the request, the caller and the node client."""

import functools
from collections.abc import Callable
from urllib.parse import unquote_to_bytes

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import Principal
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.token_auth import Authenticator
from p2pfs.protocol import rights
from p2pfs.protocol.rights import Right

Guard = Callable[[Request, Principal], CallerNode]
"""Returns a client that does only what a caller may."""


def _confirm(authenticator: Authenticator, request: Request, caller: Principal, is_for_status: bool) -> None:
    if authenticator.principal(request, is_for_status)._replace(doubt=caller.doubt) != caller:
        raise errors.IdentityRefused("your login has ended or changed during this request")


class RequestContext:
    """The state of one request. The path and the caller are evaluated on first use."""

    def __init__(self, request: Request, node: NodeClient, authenticator: Authenticator, guard: Guard) -> None:
        self.request = request
        self.unguarded_node = node
        """The client for what needs no caller, such as a login or a health check."""
        self.credentials = authenticator.credentials
        self._authenticator = authenticator
        self._guard = guard
        self.is_for_status = False
        """Set before the caller is looked at, if the response shows only the state of the cluster."""

    @functools.cached_property
    def segments(self) -> list[str]:
        """The percent-decoded path segments. Bytes that are not valid UTF-8 become surrogates.

        A slash encoded as %2F stays inside its segment.
        """
        path = self.request.environ["RAW_URI"].partition("?")[0]
        return [unquote_to_bytes(segment).decode("utf-8", "surrogateescape") for segment in path[1:].split("/")]

    @functools.cached_property
    def principal(self) -> Principal:
        """The caller. Raises IdentityRefused or Forbidden."""
        return self._authenticator.principal(self.request, self.is_for_status)

    def confirm_caller(self) -> None:
        """Raise IdentityRefused if the caller has lost its rights during the request, which it can keep open."""
        _confirm(self._authenticator, self.request, self.principal, self.is_for_status)

    @functools.cached_property
    def node(self) -> CallerNode:
        """The client that acts for the caller."""
        node = self._guard(self.request, self.principal)
        node.confirm_caller = self.request.environ["wsgi.input"].confirm_sender = functools.partial(
            _confirm, self._authenticator, self.request, self.principal, self.is_for_status
        )
        return node

    @property
    def shared_node(self) -> NodeClient:
        """The client to use for a response that is shared with other, possibly anonymous, callers."""
        return self._guard(self.request, self._authenticator.anonymous) if self.is_public else self.unguarded_node

    @property
    def is_public(self) -> bool:
        """Whether anonymous reads are allowed, in which case shared caches may store the response."""
        return self._authenticator.anonymous.may(Right.READ)

    @property
    def role(self) -> str:
        """The caller's role, for the node to enforce, since the gateway's control socket has more rights."""
        return "admin" if self.principal.limit else self.principal.role  # of the names that it may write

    def require(self, right: Right, admits_limited: bool = False) -> None:
        """Require a right to the whole cluster. Raises IdentityRefused for a caller without a role, or Forbidden.

        A handler that `admits_limited` tokens gets all that it shows through `node`, which keeps to their limit.
        """
        principal = self.principal
        reason = rights.denial_reason(right, principal.cluster_rights)
        if reason is not None and principal.limit:
            if admits_limited and principal.may(right):
                return
            raise errors.Forbidden(f"this token may only {principal.limit}, among the pins")
        if reason is not None and principal.is_limited:
            raise errors.Forbidden("this access key reaches only buckets, not pins, CIDs or the cluster")
        if reason is not None and not principal.role:
            raise errors.IdentityRefused(
                "a token is needed: `p2pfs-cli web` opens this in a browser, `p2pfs-cli token` prints one for programs "
                "(Authorization: Bearer TOKEN)"
            )
        if reason is not None:
            raise errors.Forbidden(f"this {reason}")
