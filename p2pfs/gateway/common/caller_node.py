"""The node client that handlers of the HTTP gateway get: it knows the request's caller."""

from __future__ import annotations

from werkzeug.wrappers import Request

from p2pfs.core.auth.principal import Principal
from p2pfs.core.features import Feature
from p2pfs.core.meta.ledger import MAX_ORIGIN_CHARS, Origin
from p2pfs.gateway.common.node_client import NodeClient


class CallerNode(NodeClient):
    """A node client for one request. Subclasses restrict it: `anonymous_access.py` and `key_access.py`."""

    def __init__(self, node: NodeClient, request: Request, principal: Principal) -> None:
        vars(self).update(vars(node))  # shares its connections and caches
        self._shared = node
        self._request = request
        self.principal = principal
        address = (request.remote_addr or "")[:MAX_ORIGIN_CHARS]
        self.origin = Origin("", principal.access_key, address, user=principal.user)

    def supports(self, feature: Feature) -> bool:
        """Ask the shared client, which remembers the response beyond this request."""
        return self._shared.supports(feature)
