"""Logs membership changes, with a rate limit so that a flapping member does not flood the log."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter

from p2pfs.core.swim.membership import MemberChange

log = logging.getLogger(__name__)

MAX_LINES_PER_MINUTE = 6
"""Limit for each member. Further changes are logged only with `[log] level = debug`."""


class MemberChangeLog:
    """Logs state changes and counts the lines for each member."""

    def __init__(self) -> None:
        self._lines: Counter[str] = Counter()
        self._window_start = -math.inf

    def record(self, change: MemberChange) -> None:
        """Log the change if the member's state differs from before."""
        if change.old == change.new:
            return
        now, member = time.monotonic(), change.member
        if now - self._window_start > 60.0:
            self._window_start = now
            self._lines.clear()
        self._lines[member.id] += 1
        level = logging.WARNING if change.new == "dead" else logging.INFO
        log.log(
            level if self._lines[member.id] <= MAX_LINES_PER_MINUTE else logging.DEBUG,
            "member %s is %s", member.name, change.new,
            extra={"id": member.id, "before": change.old, "address": ",".join(member.addresses)},
        )
