"""A short-lived cache of the node's responses that coalesces concurrent requests for the same key."""

from __future__ import annotations

import collections
import contextlib
import time
from collections.abc import Iterator
from typing import Generic, TypeVar

from p2pfs import green

T = TypeVar("T")
HOLDS_S = 10.0
"""The maximum time for which removed content is still served or a revoked token is still accepted."""
WAIT_S = 10.0
"""How long a caller waits for another caller's fetch before fetching the value itself."""


class TtlCache(Generic[T]):
    """A cache with per-entry expiry and a weight limit. The oldest entries are evicted first."""

    def __init__(self, most: int) -> None:
        """`most` limits the sum of the weights passed to `keep`."""
        self._most = most
        self._weight = 0
        self._answers: collections.OrderedDict[str, tuple[float, int, T]] = collections.OrderedDict()
        self._asked: dict[str, green.Event] = {}

    def find(self, question: str) -> T | None:
        """Return the cached value, or None if it is missing or expired."""
        until, _, answer = self._answers.get(question, (0.0, 0, None))
        return answer if time.monotonic() < until else None

    @contextlib.contextmanager
    def asking(self, question: str) -> Iterator[None]:
        """Mark a key as being fetched during the `with` block, so that `await_answer` waits for it."""
        is_over = self._asked[question] = green.Event()
        try:
            yield
        finally:
            is_over.set()
            if self._asked.get(question) is is_over:
                del self._asked[question]

    def await_answer(self, question: str) -> T | None:
        """Like `find`, but wait for a fetch in progress. This prevents a stampede when a popular entry has expired."""
        answer = self.find(question)
        if answer is None and question in self._asked:
            self._asked[question].wait(WAIT_S)
            answer = self.find(question)
        return answer

    def keep(self, question: str, answer: T, weight: int = 1, holds_s: float = HOLDS_S) -> None:
        """Cache a value for `holds_s` seconds from now."""
        self._drop(question)
        self._answers[question] = time.monotonic() + holds_s, weight, answer
        self._weight += weight
        while self._weight > self._most:
            self._drop(next(iter(self._answers)))

    def _drop(self, question: str) -> None:
        _, weight, _ = self._answers.pop(question, (0.0, 0, None))
        self._weight -= weight
