"""One request as the rooms behind the door see it: what is asked, who asks, and the node that knows."""

from __future__ import annotations

import functools
from urllib.parse import unquote_to_bytes

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.core.auth import rights
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.common.authentication import Authenticator
from p2pfs.gateway.common.node_client import NodeClient


class RequestContext:
    """One request."""

    def __init__(self, request: Request, node: NodeClient, admission: Authenticator) -> None:
        self.request = request
        self.node = node
        if admission.everybody:
            self.node = GuardedNode(node, request, functools.partial(admission.is_anonymous, request))
        self._admission = admission

    @functools.cached_property
    def words(self) -> list[str]:
        """The parts of the path between its slashes, decoded; bytes that are no text are surrogates.

        A slash that was written %2F belongs to a word.
        """
        path = self.request.environ["RAW_URI"].partition("?")[0]
        return [unquote_to_bytes(word).decode("utf-8", "surrogateescape") for word in path[1:].split("/")]

    @functools.cached_property
    def rights(self) -> Right:
        """What the visitor may. Raises IdentityRefused, Forbidden."""
        return self._admission.rights(self.request)

    @property
    def shared_node(self) -> NodeClient:
        """For a response that other callers get too, who may be anonymous."""
        return GuardedNode(self.node, self.request, lambda: True) if self.is_public else self.node

    @property
    def is_public(self) -> bool:
        """Everybody may read, so that an answer is no secret to caches."""
        return Right.READ in self._admission.everybody

    def need(self, right: Right) -> None:
        """Go on only when the visitor may. Raises IdentityRefused for one who showed nothing, else Forbidden."""
        why = rights.refusal(right, self.rights)
        if why is not None and not self.rights:
            raise errors.IdentityRefused(
                "a token is needed: `p2pfs-cli web` opens this in a browser, `p2pfs-cli token` prints one for programs "
                "(Authorization: Bearer TOKEN)"
            )
        if why is not None:
            raise errors.Forbidden(f"this {why}")
