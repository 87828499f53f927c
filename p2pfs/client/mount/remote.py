"""Sends a mount's requests, and repeats them while the node is away."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TypeVar

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline

T = TypeVar("T")
RETRY_S = 0.1
IMPATIENT_S, SHORT_TIMEOUT_S = 5.0, 2.0
"""For a while after a deadline has passed, requests get one short attempt. Otherwise the kernel's repeat of a failed
read, and the reads that queued behind it, would each wait again."""
_TRANSIENT = (errors.Unreachable, errors.Busy, errors.DeadlinePassed, errors.Interrupted, errors.TooFewNodes)


class Remote:
    """The node, for all threads."""

    def __init__(self, calls: Calls, timeout_s: float) -> None:
        self._calls = calls
        self._timeout_s = timeout_s
        self._impatient_until = -math.inf
        self.is_patient = False
        """Whether requests are repeated. Before the mount exists, a user should hear of a failure at once."""

    def ask(self, request: Callable[[Calls, Deadline], T]) -> T:
        """Return what `request` does, which must be safe to repeat. Raises P2pfsError within the timeout."""
        if time.monotonic() < self._impatient_until:
            return request(self._calls, Deadline(min(self._timeout_s, SHORT_TIMEOUT_S)))
        deadline = Deadline(self._timeout_s)
        while True:
            try:
                return request(self._calls, deadline)
            except _TRANSIENT:
                if not self.is_patient or deadline.remaining_s() <= 2 * RETRY_S:
                    self._impatient_until = time.monotonic() + IMPATIENT_S
                    raise
            time.sleep(RETRY_S)
