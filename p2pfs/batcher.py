"""Small questions answered together: to a disk or to a peer the second one of a batch costs next to nothing."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar, cast

from p2pfs import errors, green

Q = TypeVar("Q")
A = TypeVar("A")


@dataclass(eq=False)
class _Question(Generic[Q, A]):
    """Something that waits for its answer."""

    item: Q
    done: green.Event
    answer: A | errors.P2pfsError | None = None


class Batcher(Generic[Q, A]):
    """Questions that are answered in batches: what waits while others are on their way travels together in the next.

    So batches grow with the load, and nobody waits for one to fill. How many wait is up to those who ask: each waits
    for its answer, and takes its question back when it is ended.
    """

    def __init__(
        self, group: green.Group, name: str, answer: Callable[[list[Q]], Sequence[A | errors.P2pfsError]],
        most: int, at_once: int = 1, weigh: Callable[[Q], int] = lambda item: 1, worth: int = 1,
    ) -> None:
        """`answer` gets a batch and gives as many answers, or raises a P2pfsError for all of them.

        A batch weighs at most `most` (a single heavier question goes alone); `at_once` of them are on their way, and
        so many questions have to wait that it is `worth` to send another one beside those. With a `worth` over 1, who
        asks may call `answer` himself: it needs a deadline of its own, and a batch fails when he is ended.
        """
        self._group = group
        self._name = name
        self._answer = answer
        self._most = most
        self._at_once = at_once
        self._weigh = weigh
        self._worth = worth
        self._waiting: collections.deque[_Question[Q, A]] = collections.deque()
        self._running = 0
        self._answered = 0
        """Batches."""

    def ask(self, item: Q, wait_s: float) -> A:
        """The answer to one question. Raises what it came to, DeadlinePassed when nothing was answered for `wait_s`."""
        question: _Question[Q, A] = _Question(item, green.Event())
        self._waiting.append(question)
        try:
            if self._running < self._at_once and len(self._waiting) >= self._worth > 1:
                self._carry()
            elif self._is_due(self._running):
                self._begin()
            answered = -1
            while not question.done.is_set() and answered != self._answered:  # its turn comes
                answered = self._answered
                question.done.wait(wait_s)
        finally:
            if not question.done.is_set():
                with contextlib.suppress(ValueError):  # it may be on its way
                    self._waiting.remove(question)
        if not question.done.is_set():
            raise errors.DeadlinePassed(f"{self._name}: no answer within {wait_s:g} s")
        if isinstance(question.answer, errors.P2pfsError):
            raise question.answer
        return cast(A, question.answer)

    def _is_due(self, others: int) -> bool:
        """Should a batch go, beside so many others?"""
        return others < self._at_once and len(self._waiting) >= (self._worth if others else 1)

    def _begin(self) -> None:
        self._running += 1
        self._group.spawn(self._name, self._work)

    def _carry(self) -> None:
        """Who fills a batch sends it. A new greenlet would start only when all have asked who can: they would stay one
        crowd, and who asks and who answers would take turns instead of working at the same time."""
        self._running += 1
        try:
            self._answer_batch(self._next())
        finally:
            self._end()

    def _end(self) -> None:
        self._running -= 1
        if self._is_due(self._running):
            self._begin()

    def _work(self) -> None:
        try:
            while self._is_due(self._running - 1):
                self._answer_batch(self._next())
        except green.GreenletExit:
            while self._waiting:  # nobody comes any more
                batch = self._next()
                self._settle(batch, [self._interrupted()] * len(batch))
            raise
        finally:
            self._end()  # a bug that ended this one is that of its batch alone

    def _next(self) -> list[_Question[Q, A]]:
        batch: list[_Question[Q, A]] = []
        weight = 0
        while self._waiting:
            weight += self._weigh(self._waiting[0].item)
            if batch and weight > self._most:
                break
            batch.append(self._waiting.popleft())
        return batch

    def _answer_batch(self, batch: list[_Question[Q, A]]) -> None:
        answers: Sequence[A | errors.P2pfsError] = [self._interrupted()] * len(batch)
        try:
            answers = self._answer([question.item for question in batch])
        except errors.P2pfsError as error:
            answers = [error] * len(batch)
        except Exception as error:
            answers = [errors.InternalError(f"{self._name}: {error!r}")] * len(batch)
            raise
        finally:
            self._answered += 1
            self._settle(batch, answers)

    def _interrupted(self) -> errors.P2pfsError:
        return errors.Interrupted(f"{self._name} was ended")

    @staticmethod
    def _settle(batch: list[_Question[Q, A]], answers: Sequence[A | errors.P2pfsError]) -> None:
        for question, answer in zip(batch, answers, strict=True):
            question.answer = answer
            question.done.set()
