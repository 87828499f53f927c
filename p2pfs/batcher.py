"""Combines concurrent small requests into batches, since extra items cost a disk or a peer almost nothing."""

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
    """A request that is waiting for its result."""

    item: Q
    done: green.Event
    answer: A | errors.P2pfsError | None = None


class Batcher(Generic[Q, A]):
    """Batches requests: those that arrive while other batches are in flight form the next batch.

    Batches therefore grow with the load, and no caller waits for one to fill. The queue is bounded by the number of
    callers: each blocks until its result arrives, and withdraws its request if it is killed.
    """

    def __init__(
        self, group: green.Group, name: str, answer: Callable[[list[Q]], Sequence[A | errors.P2pfsError]],
        most: int, at_once: int = 1, weigh: Callable[[Q], int] = lambda item: 1, worth: int = 1,
    ) -> None:
        """`answer` takes a batch and returns one result per item, or raises a P2pfsError that fails them all.

        A batch weighs at most `most`; a single heavier request is sent alone. Up to `at_once` batches are in flight,
        and a concurrent batch starts only when `worth` requests are waiting. If `worth` is over 1, `answer` may run in
        a caller's greenlet: it then needs its own deadline, and killing that caller fails the batch.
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
        """Number of completed batches."""

    def ask(self, item: Q, wait_s: float) -> A:
        """Submit a request and return its result or raise its error.

        Raises DeadlinePassed if no batch completes for `wait_s`.
        """
        question: _Question[Q, A] = _Question(item, green.Event())
        self._waiting.append(question)
        try:
            if self._running < self._at_once and len(self._waiting) >= self._worth > 1:
                self._carry()
            elif self._is_due(self._running):
                self._begin()
            answered = -1
            while not question.done.is_set() and answered != self._answered:  # keep waiting while batches complete
                answered = self._answered
                question.done.wait(wait_s)
        finally:
            if not question.done.is_set():
                with contextlib.suppress(ValueError):  # it may be in flight
                    self._waiting.remove(question)
        if not question.done.is_set():
            raise errors.DeadlinePassed(f"{self._name}: no answer within {wait_s:g} s")
        if isinstance(question.answer, errors.P2pfsError):
            raise question.answer
        return cast(A, question.answer)

    def _is_due(self, others: int) -> bool:
        """Return whether a batch should start while `others` batches are in flight."""
        return others < self._at_once and len(self._waiting) >= (self._worth if others else 1)

    def _begin(self) -> None:
        self._running += 1
        self._group.spawn(self._name, self._work)

    def _carry(self) -> None:
        """Send a batch from the greenlet that filled it.

        A new greenlet would start only after every runnable caller had queued its request. The callers would stay in
        lockstep, and they and the responder would take turns instead of working concurrently.
        """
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
            while self._waiting:  # no worker will serve these
                batch = self._next()
                self._settle(batch, [self._interrupted()] * len(batch))
            raise
        finally:
            self._end()  # an unexpected exception fails only its own batch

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
        return errors.Interrupted(f"{self._name} was stopped")

    @staticmethod
    def _settle(batch: list[_Question[Q, A]], answers: Sequence[A | errors.P2pfsError]) -> None:
        for question, answer in zip(batch, answers, strict=True):
            question.answer = answer
            question.done.set()
