"""What the log says when members change: each change at first, and no flood of lines about one that flips."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter

from p2pfs.core.swim.membership import MemberChange

log = logging.getLogger(__name__)

LINES_A_MINUTE = 6
"""About one member; what it goes through beyond that is for `[log] level = debug`."""


class MemberChangeLog:
    """Counts the lines about each member."""

    def __init__(self) -> None:
        self._lines: Counter[str] = Counter()
        self._since = -math.inf

    def tell(self, change: MemberChange) -> None:
        """A line, if its state is another one now."""
        if change.old == change.new:
            return
        now, member = time.monotonic(), change.member
        if now - self._since > 60.0:
            self._since = now
            self._lines.clear()
        self._lines[member.id] += 1
        level = logging.WARNING if change.new == "dead" else logging.INFO
        log.log(
            level if self._lines[member.id] <= LINES_A_MINUTE else logging.DEBUG,
            "member %s is %s", member.name, change.new,
            extra={"id": member.id, "before": change.old, "address": ",".join(member.addresses)},
        )
