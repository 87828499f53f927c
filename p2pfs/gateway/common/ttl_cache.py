"""What the node said a moment ago, and would say again: so that what many ask for at once is asked of it once."""

from __future__ import annotations

import collections
import contextlib
import time
from collections.abc import Iterator
from typing import Generic, TypeVar

from p2pfs import green

T = TypeVar("T")
HOLDS_S = 10.0
"""What was removed or revoked is served for so long at most."""
WAIT_S = 10.0
"""Who waits longer for the answer of another one asks himself."""


class TtlCache(Generic[T]):
    """Answers by question, the oldest first to go."""

    def __init__(self, most: int) -> None:
        """`most` is the sum of the weights that `keep` is given."""
        self._most = most
        self._weight = 0
        self._answers: collections.OrderedDict[str, tuple[float, int, T]] = collections.OrderedDict()
        self._asked: dict[str, green.Event] = {}

    def find(self, question: str) -> T | None:
        """The answer, while it holds."""
        until, _, answer = self._answers.get(question, (0.0, 0, None))
        return answer if time.monotonic() < until else None

    @contextlib.contextmanager
    def asking(self, question: str) -> Iterator[None]:
        """While the body of a `with` asks the node, whoever wants to know the same waits: see `await_answer`."""
        is_over = self._asked[question] = green.Event()
        try:
            yield
        finally:
            is_over.set()
            if self._asked.get(question) is is_over:
                del self._asked[question]

    def await_answer(self, question: str) -> T | None:
        """As `find`, once who asks just now has his answer. After a pause hundreds may want the same at once."""
        answer = self.find(question)
        if answer is None and question in self._asked:
            self._asked[question].wait(WAIT_S)
            answer = self.find(question)
        return answer

    def keep(self, question: str, answer: T, weight: int = 1, holds_s: float = HOLDS_S) -> None:
        """From now on."""
        self._drop(question)
        self._answers[question] = time.monotonic() + holds_s, weight, answer
        self._weight += weight
        while self._weight > self._most:
            self._drop(next(iter(self._answers)))

    def _drop(self, question: str) -> None:
        _, weight, _ = self._answers.pop(question, (0.0, 0, None))
        self._weight -= weight
