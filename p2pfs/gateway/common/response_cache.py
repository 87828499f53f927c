"""Answers that caches may keep for ever, kept here for a moment, too: of what many ask for, only the bytes are left to
send. What a cache could not answer, a range or a condition, goes to the room behind the door.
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
"""What a room knows may be as old again."""
DUE_S = 0.8 * KEPT_S
MAX_BYTES = 4 * 1024 * 1024
ENTRY_BYTES = 2048
"""What an answer takes beside its address."""
CONDITIONS = frozenset({
    "HTTP_RANGE", "HTTP_IF_RANGE", "HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH", "HTTP_IF_MODIFIED_SINCE",
    "HTTP_IF_UNMODIFIED_SINCE", "HTTP_SERVICE_WORKER",
})


@dataclass(slots=True)
class CachedResponse:
    """An answer that can be given again."""

    room: str
    status: str
    headers: list[tuple[str, str]]
    content: Content
    due: float
    """When somebody has to ask for a new one, on the monotonic clock."""


class ResponseCache:
    """Answers by what was asked."""

    def __init__(self) -> None:
        self._answers: TtlCache[CachedResponse] = TtlCache(MAX_BYTES)

    def find(self, visit: RequestContext) -> CachedResponse | None:
        """The answer to this request, if it is here and the visitor may have it."""
        answer = self._answers.find(_question(visit))
        if answer is None or not CONDITIONS.isdisjoint(visit.request.environ):
            return None
        if time.monotonic() > answer.due:
            answer.due = math.inf  # this visitor gets a new one for all; later, all would have to wait for it at once
            return None
        with contextlib.suppress(errors.P2pfsError):  # the room says why
            if Right.READ in visit.rights:
                return answer
        return None

    def keep(self, visit: RequestContext, room: str, response: Response) -> None:
        """If it is one for caches."""
        content, headers = response.response, response.headers
        if (
            type(content) is Content and response.status_code == 200 and visit.request.method == "GET"
            and "immutable" in headers.get("Cache-Control", "") and headers.get("Vary") == "Accept"
        ):
            question = _question(visit)
            answer = CachedResponse(room, response.status, headers.to_wsgi_list(), content.again(), time.monotonic() + DUE_S)
            self._answers.keep(question, answer, len(question) + ENTRY_BYTES, KEPT_S)


def _question(visit: RequestContext) -> str:
    environ = visit.request.environ
    return f"{environ['REQUEST_METHOD']} {visit.is_public} {environ['RAW_URI']} {environ.get('HTTP_ACCEPT', '')}"
