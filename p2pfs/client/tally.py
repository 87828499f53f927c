"""Counts the bytes that a `get` has fetched and reused, and reports its progress."""

import threading
from collections.abc import Callable
from typing import NamedTuple

from p2pfs.client.rpc.calls import OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.protocol.verbs import Progress

OnBytes = Callable[[int, bool], object]
"""Gets a number of bytes that are in place, and whether they were reused. A negative number corrects earlier ones."""


class Transferred(NamedTuple):
    """Where the content of a download came from."""

    fetched_bytes: int
    reused_bytes: int
    """What was on this machine already: in unchanged, old or moved files, or from an interrupted get."""


class Tally:
    """The counts of one `get`. Any thread may add to them."""

    def __init__(self, deadline: Deadline, progress: OnProgress | None = None) -> None:
        self.size: int | None = None
        """The total, once it is known."""
        self._deadline, self._progress = deadline, progress
        self._fetched = self._reused = self._reported = 0
        self._lock = threading.Lock()

    def add(self, count: int, is_reused: bool) -> None:
        """This is an `OnBytes`. It raises once the deadline has passed. The progress never goes back."""
        self._deadline.wait_s()
        with self._lock:
            if is_reused:
                self._reused += count
            else:
                self._fetched += count
            if self._progress is not None and (done := self._fetched + self._reused) >= self._reported:
                self._reported = done
                self._progress(Progress(done, None if self.size is None else max(self.size, done)))

    def finish(self) -> Transferred:
        """Report that the progress has reached its end, and return the counts."""
        has_ended = self.size is not None and 0 < self.size <= self._reported
        if self._progress is not None and not has_ended:
            self._progress(Progress(self._reported, self._reported))
        return Transferred(self._fetched, max(0, self._reused))
