"""Combines concurrent small requests into batches, since extra items cost a disk or a peer almost nothing."""

import collections
import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from p2pfs import errors, green

SLOW_BATCH_S, MAX_LINGER_S = 0.01, 0.02
LINGER_SHARE = 0.25
"""After a batch that took longer than a seek, the next one waits for its callers for this share of that time."""


@dataclass(eq=False)
class _Request[Q, A]:
    """A request that is waiting for its result."""

    item: Q
    weight: int
    done: green.Event
    result: A | errors.P2pfsError | None = None


class Batcher[Q, A]:
    """Batches requests: those that arrive while other batches are in flight form the next batch.

    Batches therefore grow with the load, and a lone caller never waits for one to fill. The queue is bounded by the
    number of callers: each blocks until its result arrives, and withdraws its request if it is killed.
    """

    def __init__(
        self, group: green.Group, name: str, handler: Callable[[list[Q]], Sequence[A | errors.P2pfsError]],
        max_weight: int, concurrency: int = 1, weigh: Callable[[Q], int] = lambda item: 1, min_batch: int = 1,
    ) -> None:
        """`answer` takes a batch and returns one result per item, or raises a P2pfsError that fails them all.

        A batch weighs at most `max_weight`; a single heavier request is sent alone. Up to `concurrency` batches are in
        flight, and a concurrent batch starts only when `min_batch` requests are waiting, or enough to fill it. If
        `min_batch` is over 1, `answer` may run in a caller's greenlet: it then needs its own deadline, and killing that
        caller fails the batch.
        """
        self._group = group
        self._name = name
        self._handler = handler
        self._max_weight = max_weight
        self._concurrency = concurrency
        self._weigh = weigh
        self._min_batch = min_batch
        self._waiting: collections.deque[_Request[Q, A]] = collections.deque()
        self._running = 0
        self._completed = 0
        """Number of completed batches."""
        self._arrived = green.Event()

    def submit(self, item: Q, timeout_s: float) -> A:
        """Submit a request and return its result or raise its error.

        Raises DeadlinePassed if no batch completes for `timeout_s`.
        """
        request: _Request[Q, A] = _Request(item, self._weigh(item), green.Event())
        self._waiting.append(request)
        self._arrived.set()
        try:
            if self._running < self._concurrency and self._min_batch > 1 and self._has_enough():
                self._run_inline()
            elif self._is_due(self._running):
                self._start_worker()
            completed = -1
            while not request.done.is_set() and completed != self._completed:  # keep waiting while batches complete
                completed = self._completed
                request.done.wait(timeout_s)
        finally:
            if not request.done.is_set():
                with contextlib.suppress(ValueError):  # it may be in flight
                    self._waiting.remove(request)
        if not request.done.is_set():
            raise errors.DeadlinePassed(f"{self._name}: no answer within {timeout_s:g} s")
        if isinstance(request.result, errors.P2pfsError):
            raise request.result
        return cast(A, request.result)

    def _is_due(self, in_flight: int) -> bool:
        """Return whether a batch should start while `in_flight` batches are in flight."""
        return in_flight < self._concurrency and (self._has_enough() if in_flight else bool(self._waiting))

    def _has_enough(self) -> bool:
        return len(self._waiting) >= self._min_batch or sum(it.weight for it in self._waiting) >= self._max_weight

    def _start_worker(self) -> None:
        self._running += 1
        self._group.spawn(self._name, self._work)

    def _run_inline(self) -> None:
        """Send a batch from the greenlet that filled it.

        A new greenlet would start only after every runnable caller had queued its request. The callers would stay in
        lockstep, and they and the responder would take turns instead of working concurrently.
        """
        self._running += 1
        try:
            self._run_batch(self._next_batch())
        finally:
            self._batch_done()

    def _batch_done(self) -> None:
        self._running -= 1
        if self._is_due(self._running):
            self._start_worker()

    def _work(self) -> None:
        try:
            while self._is_due(self._running - 1):
                begin = time.monotonic()
                self._run_batch(batch := self._next_batch())
                if (took_s := time.monotonic() - begin) > SLOW_BATCH_S:
                    self._linger(len(batch), min(MAX_LINGER_S, LINGER_SHARE * took_s))
        except green.GreenletExit:
            while self._waiting:  # no worker will serve these
                batch = self._next_batch()
                self._resolve(batch, [self._interrupted()] * len(batch))
            raise
        finally:
            self._batch_done()  # an unexpected exception fails only its own batch

    def _linger(self, served: int, seconds: float) -> None:
        """Wait for the callers that were just served, until there are enough for a concurrent batch.

        They would otherwise take turns with those that have waited meanwhile, and each half would pay for its seeks.
        """
        expected, until = min(self._min_batch, served + len(self._waiting)), time.monotonic() + seconds
        while 1 < expected > len(self._waiting) and (left_s := until - time.monotonic()) > 0 and not self._has_enough():
            self._arrived.clear()
            self._arrived.wait(left_s)

    def _next_batch(self) -> list[_Request[Q, A]]:
        batch: list[_Request[Q, A]] = []
        weight = 0
        while self._waiting:
            weight += self._waiting[0].weight
            if batch and weight > self._max_weight:
                break
            batch.append(self._waiting.popleft())
        return batch

    def _run_batch(self, batch: list[_Request[Q, A]]) -> None:
        results: Sequence[A | errors.P2pfsError] = [self._interrupted()] * len(batch)
        try:
            results = self._handler([request.item for request in batch])
        except errors.P2pfsError as error:
            results = [error] * len(batch)
        except Exception as error:
            results = [errors.InternalError(f"{self._name}: {error!r}")] * len(batch)
            raise
        finally:
            self._completed += 1
            self._resolve(batch, results)

    def _interrupted(self) -> errors.P2pfsError:
        return errors.Interrupted(f"{self._name} was stopped")

    @staticmethod
    def _resolve(batch: list[_Request[Q, A]], results: Sequence[A | errors.P2pfsError]) -> None:
        for request, result in zip(batch, results, strict=True):
            request.result = result
            request.done.set()
