"""Decides when the requests to one server may be sent. It takes the time and random numbers as arguments.

This follows "Retry behavior" in the AWS SDKs and Tools Reference Guide: exponential back-off with full jitter, and as
in its adaptive mode, one rate for all requests, which throttling lowers and success raises.
"""

from __future__ import annotations

import collections
import email.utils
import math
import re
from collections.abc import Mapping

TRANSIENT_BASE_S, THROTTLED_BASE_S, MAX_BACK_OFF_S = 0.05, 1.0, 20.0
MAX_RETRY_AFTER_S = 900.0
"""So that one wrong header does not stop a mirror for good."""
MIN_RATE, DECREASE, INCREASE = 1.0, 0.7, 0.1
"""In requests a second. Throttling multiplies the rate by DECREASE, and each success adds INCREASE."""


def back_off_s(base_s: float, failures: int, jitter: float) -> float:
    """Return the pause after some failures in a row. `jitter` is random, from 0 to 1."""
    return jitter * min(MAX_BACK_OFF_S, base_s * (1 << min(failures - 1, 16)))


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Return how long a response asks its client to wait, or 0. A date counts from the server's own clock."""
    asked, seconds = headers.get("retry-after", "").strip(), 0.0
    if re.fullmatch("[0-9]{1,12}", asked):
        seconds = int(asked)
    elif re.fullmatch("[0-9]{1,12}", milliseconds := headers.get("x-amz-retry-after", "")):
        seconds = int(milliseconds) / 1000
    else:
        try:
            until, now = map(email.utils.parsedate_to_datetime, (asked, headers.get("date", "")))
            seconds = (until - now).total_seconds()
        except (ValueError, TypeError, OverflowError):
            return 0.0
    return min(max(0.0, seconds), MAX_RETRY_AFTER_S)


class SharedBackOff:
    """Spaces out requests once the server has throttled one. Until then, none waits."""

    def __init__(self) -> None:
        self.pauses = 0
        """How often all requests were paused. A turn that was reserved before the last pause is void."""
        self.paused_until = -math.inf
        self._next_at = -math.inf
        self._rate = math.inf
        self._failures = 0
        self._successes = collections.deque[float]()
        """The times of those in the last second."""

    def reserve(self, now: float) -> float:
        """Take the next turn, and return the seconds until it."""
        at = max(now, self._next_at, self.paused_until)
        self._next_at = at + 1 / self._rate
        return at - now

    def succeed(self, now: float, pauses: int) -> None:
        """Note a response that was not throttled. `pauses` is that attribute when the request was sent."""
        self._successes.append(now)
        self._forget(now)
        if pauses == self.pauses:
            self._failures = 0
            self._rate += INCREASE

    def throttle(self, now: float, pauses: int, asked_s: float, jitter: float) -> None:
        """Note a throttled response. Those of requests that were in flight together count as one."""
        if pauses == self.pauses:
            if not self._failures:  # otherwise nothing was sent at the lower rate yet
                self._forget(now)
                self._rate = max(MIN_RATE, DECREASE * min(self._rate, len(self._successes)))
            self._failures += 1
            asked_s += back_off_s(THROTTLED_BASE_S, self._failures, jitter)
        elif now + asked_s <= self.paused_until:
            return
        self.pauses += 1
        self.paused_until, self._next_at = max(self.paused_until, now + asked_s), -math.inf

    def _forget(self, now: float) -> None:
        while self._successes and self._successes[0] < now - 1:
            self._successes.popleft()
