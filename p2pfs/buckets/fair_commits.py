"""Commits the changes of an object or a bucket so that each gets its turn, however many writers compete.

A change is first tried at once. After a conflict, the writers of one process queue up, so that only one of them at a
time reads and commits. Among the processes, the leader lets the oldest writer go first (`ledger/storage/writer.py`).
"""

import collections
import contextlib
from collections.abc import Callable, Iterator
from typing import Protocol

from p2pfs import errors
from p2pfs.ledger.rows import CLAIMED, NEWCOMER, TOO_LARGE, RowKey, Turn, Txn

MAX_WAIT_S = 20.0
"""A writer that has not had its turn by then is refused as overload, before its client times out."""
FIRST_PAUSE_S = 0.005
MAX_PAUSE_S = 0.2

Submit = Callable[[Txn], int | RowKey]
"""Commits a transaction, and returns its sequence number or why it was rejected."""


class Event(Protocol):
    """The event of `threading` or of gevent."""

    def set(self) -> None:
        """Wake the waiter."""

    def wait(self, timeout: float, /) -> bool:
        """Return whether it was set within the timeout."""


class Turns:
    """The queues of one process. All its greenlets share an instance."""

    def __init__(
        self, now_s: Callable[[], float], sleep: Callable[[float], object], new_event: Callable[[], Event],
        random: Callable[[], float],
    ) -> None:
        self._now_s = now_s
        self._sleep = sleep
        self._new_event = new_event
        self._random = random
        self._queues: dict[RowKey, collections.deque[Event]] = {}

    def commit[T](self, subject: RowKey, plan: Callable[[], tuple[Txn, T]], submit: Submit) -> T:
        """Commit the transaction that `plan` makes from the current rows, and return the result that comes with it.

        `subject` is the row of the object or bucket. `plan` runs again after each conflict; it may raise, or return a
        transaction without rows if there is nothing to do. Raises Busy after MAX_WAIT_S, with nothing changed.
        """
        began_s = self._now_s()
        if subject not in self._queues:
            change, result = plan()
            if not change.rows or not isinstance(submit(change._replace(turn=NEWCOMER)), RowKey):
                return result
        with self._first_in_queue(subject, began_s):
            return self._compete(subject, plan, submit, began_s)

    @contextlib.contextmanager
    def _first_in_queue(self, subject: RowKey, began_s: float) -> Iterator[None]:
        queue, is_first = self._queues.setdefault(subject, collections.deque()), self._new_event()
        queue.append(is_first)
        try:
            if len(queue) > 1 and not is_first.wait(max(0.0, began_s + MAX_WAIT_S - self._now_s())):
                raise _overload(subject)
            yield
        finally:
            queue.remove(is_first)
            if queue:
                queue[0].set()
            else:
                del self._queues[subject]

    def _compete[T](self, subject: RowKey, plan: Callable[[], tuple[Txn, T]], submit: Submit, began_s: float) -> T:
        writer, has_claim, pause_s = 1 + int(self._random() * 2**52), False, FIRST_PAUSE_S
        try:
            while True:
                change, result = plan()
                if not change.rows:
                    return result
                turn, has_claim = Turn(writer, int((self._now_s() - began_s) * 1000)), False
                if not isinstance(outcome := submit(change._replace(turn=turn)), RowKey):
                    return result
                if outcome == TOO_LARGE:
                    raise errors.TooBig("the change and its event notifications do not fit in one transaction")
                has_claim = outcome != CLAIMED
                if self._now_s() > began_s + MAX_WAIT_S:
                    raise _overload(subject)
                if not has_claim:
                    self._sleep(self._random() * pause_s)
                    pause_s = min(2 * pause_s, MAX_PAUSE_S)
        except errors.Unreachable:
            has_claim = False  # giving it up would wait for the leader once more
            raise
        finally:
            if has_claim:
                with contextlib.suppress(errors.P2pfsError):  # then the claim runs out
                    submit(Txn((), turn=Turn(writer, 0)))


def _overload(subject: RowKey) -> errors.Busy:
    name = f"{subject.bucket}/{subject.key[:200]}".removeprefix("/")
    return errors.Busy(f"too many concurrent writes to {name}; nothing was changed, try again")
