"""Briefly caches immutable responses, so that a request for popular content only has to send the body.

Range requests and conditional requests bypass the cache and go to the handler.
"""

from __future__ import annotations

import contextlib
import math
import time
from dataclasses import dataclass

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http.streaming import RangeBody

TTL_S = MAX_STALE_S / 2
"""This is half of the staleness limit, because the handler's cached data may use up the other half."""
REFRESH_AFTER_S = 0.8 * TTL_S
MAX_BYTES = 4 * 1024 * 1024
ENTRY_OVERHEAD_BYTES = 2048
"""The memory overhead of an entry, in addition to its key."""
BYPASS_HEADERS = frozenset({
    "HTTP_RANGE", "HTTP_IF_RANGE", "HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH", "HTTP_IF_MODIFIED_SINCE",
    "HTTP_IF_UNMODIFIED_SINCE", "HTTP_SERVICE_WORKER",
})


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
        self._entries: TtlCache[CachedResponse] = TtlCache(MAX_BYTES)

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
        ):
            key = _cache_key(ctx)
            entry = CachedResponse(
                route, response.status, headers.to_wsgi_list(), content.clone(), time.monotonic() + REFRESH_AFTER_S
            )
            self._entries.put(key, entry, len(key) + ENTRY_OVERHEAD_BYTES, TTL_S)


def _cache_key(ctx: RequestContext) -> str:
    environ = ctx.request.environ
    return f"{environ['REQUEST_METHOD']} {ctx.is_public} {environ['RAW_URI']} {environ.get('HTTP_ACCEPT', '')}"
