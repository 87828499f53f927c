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
from p2pfs.gateway.common.ttl_cache import HOLDS_S, TtlCache
from p2pfs.gateway.http.streaming import Content

KEPT_S = HOLDS_S / 2
"""This is half of the staleness limit, because the handler's cached data may use up the other half."""
DUE_S = 0.8 * KEPT_S
MAX_BYTES = 4 * 1024 * 1024
ENTRY_BYTES = 2048
"""The memory overhead of an entry, in addition to its key."""
CONDITIONS = frozenset({
    "HTTP_RANGE", "HTTP_IF_RANGE", "HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH", "HTTP_IF_MODIFIED_SINCE",
    "HTTP_IF_UNMODIFIED_SINCE", "HTTP_SERVICE_WORKER",
})


@dataclass(slots=True)
class CachedResponse:
    """A response that can be replayed."""

    room: str
    status: str
    headers: list[tuple[str, str]]
    content: Content
    due: float
    """The monotonic time after which the next request refreshes the entry."""


class ResponseCache:
    """Caches responses by method, URI and Accept header."""

    def __init__(self) -> None:
        self._answers: TtlCache[CachedResponse] = TtlCache(MAX_BYTES)

    def find(self, visit: RequestContext) -> CachedResponse | None:
        """Return the cached response, if there is one and the caller may read it."""
        answer = self._answers.find(_question(visit))
        if answer is None or not CONDITIONS.isdisjoint(visit.request.environ):
            return None
        if time.monotonic() > answer.due:
            answer.due = math.inf  # this request refreshes the entry early, so that others need not wait at expiry
            return None
        with contextlib.suppress(errors.P2pfsError):  # the handler reports the error
            if Right.READ in visit.rights:
                return answer
        return None

    def keep(self, visit: RequestContext, room: str, response: Response) -> None:
        """Cache the response if it is a complete, immutable response to a GET."""
        content, headers = response.response, response.headers
        if (
            type(content) is Content and response.status_code == 200 and visit.request.method == "GET"
            and "immutable" in headers.get("Cache-Control", "") and headers.get("Vary") == "Accept"
        ):
            question = _question(visit)
            answer = CachedResponse(
                room, response.status, headers.to_wsgi_list(), content.again(), time.monotonic() + DUE_S
            )
            self._answers.keep(question, answer, len(question) + ENTRY_BYTES, KEPT_S)


def _question(visit: RequestContext) -> str:
    environ = visit.request.environ
    return f"{environ['REQUEST_METHOD']} {visit.is_public} {environ['RAW_URI']} {environ.get('HTTP_ACCEPT', '')}"
