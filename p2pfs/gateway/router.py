"""Routes HTTP gateway requests to the first mount whose path prefix matches, and adds the common response headers."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway import api
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.common.authentication import Authenticator
from p2pfs.gateway.common.error_status import refusal
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.response_cache import ResponseCache
from p2pfs.gateway.http import metrics
from p2pfs.gateway.ipfs import handler as ipfs
from p2pfs.gateway.web import assets, dashboard, events, login, probes

log = logging.getLogger(__name__)


class Mount(NamedTuple):
    """A handler for all paths with a given prefix."""

    path: str
    name: str
    """The route's label in metrics."""
    needs: Right
    """The right that every request needs. The handler may require more."""
    answer: Callable[[RequestContext], Response]


NOTHING = Right(0)
ROOMS = (
    Mount("/ipfs/", "ipfs", NOTHING, ipfs.answer),
    Mount("/pins/", "pins", NOTHING, ipfs.answer_pin),
    Mount("/api/", "api", NOTHING, api.answer),
    Mount("/login", "login", NOTHING, login.login),
    Mount("/logout", "login", NOTHING, login.logout),
    Mount("/metrics", "metrics", NOTHING, probes.metrics),
    Mount("/healthz", "health", NOTHING, probes.healthz),
    Mount("/readyz", "health", NOTHING, probes.readyz),
    Mount("/events", "events", Right.READ, events.answer),
    Mount("/dashboard/", "dashboard", Right.READ, dashboard.answer),
    Mount("/pages/", "pages", NOTHING, assets.answer),
    Mount("/", "pages", NOTHING, assets.home),
)
HEADERS = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "no-referrer", "Server": "p2pfs"}
"""These headers are added to every response."""


class Router:
    """The WSGI application of the HTTP gateway."""

    authenticator: Authenticator
    """Set by `obey` before the first request, and replaced when the configuration changes."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._repeats = ResponseCache()

    def obey(self, orders: dict[str, Any]) -> None:
        """Apply the configuration sent by the node."""
        self.authenticator = Authenticator(self._node, orders["anonymous"], orders["names"])

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one request, from the response cache if possible."""
        request = Request(environ)
        began = time.monotonic()
        visit = RequestContext(request, self._node, self.authenticator, GuardedNode)
        if (known := self._repeats.find(visit)) is not None:
            environ[metrics.ROOM] = known.room
            start_response(known.status, known.headers)
            metrics.count(known.room, "GET", 200, time.monotonic() - began)
            return known.content.again()
        room = next((room for room in ROOMS if request.path.startswith(room.path)), None)
        response = self._answer(room, visit)
        for name, value in HEADERS.items():
            response.headers.setdefault(name, value)
        environ[metrics.ROOM] = name = room.name if room else "none"
        self._repeats.keep(visit, name, response)
        metrics.count(name, request.method, response.status_code, time.monotonic() - began)
        return response(environ, start_response)

    @staticmethod
    def _answer(room: Mount | None, visit: RequestContext) -> Response:
        try:
            if room is None:
                raise errors.NotFound(f"there is nothing at {visit.request.path}")
            visit.need(room.needs)
            return room.answer(visit)
        except errors.P2pfsError as error:
            return refusal(error, visit.request)
        except HTTPException as error:  # werkzeug could not parse the body or a header
            return refusal(errors.UsageError(error.description or error.name), visit.request, error.code)
        except Exception:
            log.exception("%s %s failed", visit.request.method, visit.request.path)
            return refusal(errors.InternalError("internal error; see the node's log"), visit.request)
