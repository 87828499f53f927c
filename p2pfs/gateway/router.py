"""Routes HTTP gateway requests to the first mount whose path prefix matches, and briefly caches immutable responses.

A request for popular content then only has to send the body. Range requests and conditional requests bypass the cache.
"""

import contextlib
import functools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple
from wsgiref.types import WSGIEnvironment

from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.principal import ANONYMOUS, NO_RIGHTS, Principal
from p2pfs.gateway import api
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.common.caller_node import AllowAll, CallerNode
from p2pfs.gateway.common.error_status import ERROR_TOKEN, error_response
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.settings import GatewaySettings
from p2pfs.gateway.common.token_auth import PRINCIPAL, Authenticator, isolate
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http import access_log, metrics
from p2pfs.gateway.http.server import REFUSAL, refuse_overload
from p2pfs.gateway.http.streaming import RangeBody
from p2pfs.gateway.ipfs import handler as ipfs
from p2pfs.gateway.share import handler as share
from p2pfs.gateway.web import console_pages, event_stream, health_and_metrics, login
from p2pfs.protocol.rights import Right
from p2pfs.shares import share_links
lazy from p2pfs.gateway.console_key_checks import KeyChecks

log = logging.getLogger(__name__)

CACHE_TTL_S = MAX_STALE_S / 2
"""This is half of the staleness limit, because the handler's cached data may use up the other half."""
REFRESH_AFTER_S = 0.8 * CACHE_TTL_S
MAX_LIMITS = 64
"""The clients of so many limits are kept between requests."""
MAX_CACHE_BYTES = 4 * 1024 * 1024
ENTRY_OVERHEAD_BYTES = 2048
"""The memory overhead of an entry, in addition to its key."""
BYPASS_HEADERS = frozenset({
    "HTTP_RANGE", "HTTP_IF_RANGE", "HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH", "HTTP_IF_MODIFIED_SINCE",
    "HTTP_IF_UNMODIFIED_SINCE", "HTTP_SERVICE_WORKER",
})


class Mount(NamedTuple):
    """A handler for all paths with a given prefix."""

    path: str
    name: str
    """The route's label in metrics."""
    required: Right | None
    """The right that each request needs; the handler may require more. With None, it reads the credentials itself."""
    handler: Callable[[RequestContext], Response]
    is_for_status: bool = False
    """See `RequestContext`."""


SHARE_MOUNT = Mount(share_links.URL_PREFIX, "share", None, share.handle)
"""All that `[gateway] share_listen` serves."""
MOUNTS = (
    Mount("/ipfs/", "ipfs", NO_RIGHTS, ipfs.handle),
    Mount("/pins/", "pins", NO_RIGHTS, ipfs.handle_pin),
    SHARE_MOUNT,
    Mount("/api/", "api", None, api.handle),
    Mount("/login", "login", None, login.login),
    Mount("/logout", "login", None, login.logout),
    Mount("/metrics", "metrics", NO_RIGHTS, health_and_metrics.metrics, is_for_status=True),
    Mount("/healthz", "health", None, health_and_metrics.healthz),
    Mount("/readyz", "health", None, health_and_metrics.readyz),
    Mount("/events", "events", Right.READ, event_stream.handle, is_for_status=True),
    Mount("/pages/", "pages", None, console_pages.handle),
    Mount("/", "pages", None, console_pages.home, is_for_status=True),
)
HEADERS = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "no-referrer", "Server": "p2pfs"}
"""These headers are added to every response."""


class Router:
    """The WSGI application of the HTTP gateway."""

    authenticator: Authenticator
    """Set by `configure` before the first request, and replaced when the configuration changes."""

    def __init__(self, node: NodeClient, mounts: tuple[Mount, ...] = MOUNTS) -> None:
        self._node = node
        self._limited_node = functools.lru_cache(MAX_LIMITS)(lambda limit: node.limited_to(limit))
        self._mounts = mounts
        self._cache = ResponseCache()

    def configure(self, config: GatewaySettings) -> None:
        """Apply the configuration sent by the node."""
        options = console_pages.LOGIN_OPTIONS
        options.accepts_keys = config["key_login"]
        options.federation.configure(config["oidc"])
        self.authenticator = Authenticator(self._node, config["anonymous"], config["names"], options.accepts_keys)

    def _guard(self, request: Request, principal: Principal) -> CallerNode:
        if principal.access_key:
            checks = KeyChecks(self._node, request, principal, self.authenticator.credentials)
            return CallerNode(self._node, request, principal, checks)
        if principal.is_anonymous:
            return GuardedNode(self._node, request)
        node = self._limited_node(principal.limit) if principal.limit else self._node
        return CallerNode(node, request, principal, AllowAll())

    def __call__(self, environ: WSGIEnvironment, start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one request, from the response cache if possible."""
        request = Request(environ)
        started = time.monotonic()
        if access_log.ACCESS_LOG.is_on:
            environ[access_log.DETAILS] = _describe(request)
        start_response = isolate(request, start_response)
        ctx = RequestContext(request, self._node, self.authenticator, self._guard)
        if REFUSAL not in environ and (cached := self._cache.get(ctx)) is not None:
            environ[metrics.ROUTE_KEY] = cached.route
            start_response(cached.status, cached.headers)
            metrics.record_request(cached.route, "GET", 200, time.monotonic() - started)
            return cached.content.clone()
        mount = next((mount for mount in self._mounts if request.path.startswith(mount.path)), None)
        response = self._dispatch(mount, ctx)
        for name, value in HEADERS.items():
            response.headers.setdefault(name, value)
        environ[metrics.ROUTE_KEY] = name = mount.name if mount else "none"
        self._cache.put(ctx, name, response)
        metrics.record_request(name, request.method, response.status_code, time.monotonic() - started)
        return response(environ, start_response)

    @staticmethod
    def _dispatch(mount: Mount | None, ctx: RequestContext) -> Response:
        try:
            refuse_overload(ctx.request.environ)
            if mount is None:
                raise errors.NotFound(f"there is nothing at {ctx.request.path}")
            ctx.is_for_status = mount.is_for_status
            if mount.required is not None:
                ctx.require(mount.required)
            return mount.handler(ctx)
        except errors.P2pfsError as error:
            return error_response(error, ctx.request)
        except HTTPException as error:  # werkzeug could not parse the body or a header
            return error_response(errors.UsageError(error.description or error.name), ctx.request, error.code)
        except Exception:
            log.exception("%s %s failed", ctx.request.method, share_links.redacted(ctx.request.path))
            return error_response(errors.InternalError("internal error; see the node's log"), ctx.request)


def _describe(request: Request) -> Iterator[dict[str, str | None]]:
    """Yield the request's fields for the access log. Some routes name their file in a parameter, not in the path."""
    environ = request.environ
    name = next(filter(None, map(request.args.get, ("path", "ref", "name"))), "")
    yield {
        "operation": environ.get(metrics.ROUTE_KEY), **access_log.caller_fields(environ.get(PRINCIPAL, ANONYMOUS)),
        "object": access_log.redacted(name), "version": access_log.redacted(request.args.get("version", "")),
        "error": environ.get(ERROR_TOKEN),
    }


@dataclass(slots=True)
class CachedResponse:
    """A response that can be replayed."""

    route: str
    status: str
    headers: list[tuple[str, str]]
    content: RangeBody
    refresh_at: float
    """The monotonic time after which the next request refreshes the entry."""


class ResponseCache:
    """Caches responses by method, URI and Accept header."""

    def __init__(self) -> None:
        self._entries: TtlCache[CachedResponse] = TtlCache(MAX_CACHE_BYTES)

    def get(self, ctx: RequestContext) -> CachedResponse | None:
        """Return the cached response, if there is one and the caller may read it."""
        entry = self._entries.get(_cache_key(ctx))
        if entry is None or not BYPASS_HEADERS.isdisjoint(ctx.request.environ):
            return None
        if time.monotonic() > entry.refresh_at:
            # this request refreshes the entry early, so that others need not wait at expiry
            entry.refresh_at = math.inf
            return None
        with contextlib.suppress(errors.P2pfsError):  # the handler reports the error
            if Right.READ in ctx.principal.cluster_rights:
                return entry
        return None

    def put(self, ctx: RequestContext, route: str, response: Response) -> None:
        """Cache the response if it is a complete, immutable response to a GET."""
        content, headers = response.response, response.headers
        if (
            type(content) is RangeBody and response.status_code == 200 and ctx.request.method == "GET"
            and "immutable" in headers.get("Cache-Control", "") and headers.get("Vary") == "Accept"
            and not ctx.principal.limit
        ):
            key = _cache_key(ctx)
            entry = CachedResponse(
                route, response.status, headers.to_wsgi_list(), content.clone(), time.monotonic() + REFRESH_AFTER_S
            )
            self._entries.put(key, entry, len(key) + ENTRY_OVERHEAD_BYTES, CACHE_TTL_S)


def _cache_key(ctx: RequestContext) -> str:
    environ = ctx.request.environ
    return f"{environ['REQUEST_METHOD']} {ctx.is_public} {environ['RAW_URI']} {environ.get('HTTP_ACCEPT', '')}"
