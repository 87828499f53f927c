"""Says what a command waits for, once its progress has stood still."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pfs.client.reports import Status

STALL_S = 10.0


class Stall:
    """Notices that some state stays the same."""

    def __init__(self) -> None:
        self._state: object = object()
        self._since = 0.0

    def has_lasted(self, state: object) -> bool:
        """Return True once for every STALL_S in which each call had this state."""
        now = time.monotonic()
        has_lasted = state == self._state and now >= self._since + STALL_S
        if has_lasted or state != self._state:
            self._state, self._since = state, now
        return has_lasted


def once_each(say: Callable[[str], None]) -> Callable[[Iterable[str]], None]:
    """Return a function that passes on the texts that are new."""
    def say_new(texts: Iterable[str]) -> None:
        for text in texts:
            if text not in said:
                said.add(text)
                say(text)

    said: set[str] = set()
    return say_new


def causes(status: Status) -> list[str]:
    """Return what may hold up a node's work: its problems, or without any the work in hand."""
    busy = [f"waiting for the node's {it.name}: {it.progress}" for it in status.workers or () if it.progress]
    return [f"waiting, while {it}" for it in status.reasons] or busy or ["waiting for the node, which has no problem"]
