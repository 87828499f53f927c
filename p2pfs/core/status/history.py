"""What has happened on a node, for the console: failures, repairs, scrubs and alerts. Times are Unix seconds."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, NamedTuple

from p2pfs.core.json_records import Count, at_most
from p2pfs.core.problems import without_amounts
from p2pfs.core.status.digest import cause_of, doubts_redundancy, lacks_redundancy
from p2pfs.units import format_duration

MAX_EVENTS = 200
MAX_TEXT_CHARS = 300
ROUNDING_S = 0.25
"""STATUS rounds the age of the oldest verification."""


class Event(NamedTuple):
    """One line of the history."""

    at: Count
    kind: Annotated[str, at_most(16)]
    """`failure`, `repair`, `scrub` or `alert`."""
    text: Annotated[str, at_most(MAX_TEXT_CHARS)]
    is_bad: bool


class Events(NamedTuple):
    """The response to HISTORY."""

    events: list[Event]
    """The newest first."""


class History:
    """Turns what a node observes into events, and keeps the last MAX_EVENTS."""

    def __init__(self, events: Iterable[Event] = (), on_event: Callable[[], object] = bool) -> None:
        self.events = list(events)[:MAX_EVENTS]
        """The newest first."""
        self._on_event = on_event
        self._causes: dict[str, tuple[str, float]] = {}
        """The current faults by their text without amounts: the text, and when they began."""
        self._short_since: float | None = None
        self._bad_blocks = 0
        self._round_from: float | None = None
        """On the steady clock: the scrub's round is over when no verification is older."""
        self._watched_from = math.inf
        """Since when corrupt blocks have been recorded."""

    def _add(self, now: float, kind: str, text: str, is_bad: bool) -> None:
        self.events = [Event(max(0, round(now)), kind, text[:MAX_TEXT_CHARS], is_bad), *self.events[: MAX_EVENTS - 1]]
        self._on_event()

    def note_faults(self, now: float, faults: Sequence[str], is_counted: bool) -> None:
        """Take the node's current reasons. A repair is over only if `is_counted`, since an audit starts from zero."""
        causes = {without_amounts(text): text for text in map(cause_of, faults) if text}
        is_doubtful = not is_counted or any(map(doubts_redundancy, faults))
        for key, (text, since) in list(self._causes.items()):
            if key in causes or (is_doubtful and doubts_redundancy(text)):  # a loss may only have changed its words
                continue
            del self._causes[key]
            self._add(now, "failure", f"over after {_duration(now - since)}: {text}", False)
        for key, text in causes.items():
            if key not in self._causes:
                self._causes[key] = text, now
                self._add(now, "failure", text, True)
        if any(map(lacks_redundancy, faults)):
            if self._short_since is None:
                self._short_since = now
                self._add(now, "repair", "some data has less redundancy than it should", True)
        elif self._short_since is not None and not is_doubtful:
            self._add(now, "repair", f"nothing is left to repair, after {_duration(now - self._short_since)}", False)
            self._short_since = None

    def note_scrub(
        self, now: float, steady_s: float, oldest_s: float | None, bad_blocks: int, has_absent_disks: bool = False
    ) -> None:
        """Take the age of the oldest verification, and the count of corrupt blocks since the node's start.

        `steady_s` is a clock that nobody sets: a jump of the other must not look like a finished round.
        """
        self._watched_from = min(self._watched_from, now, *(it.at for it in self.events[-1:]))
        if found := bad_blocks - self._bad_blocks:
            self._bad_blocks = bad_blocks
            self._add(now, "scrub", f"found {found:,} corrupt block{'s' * (found > 1)}", True)
        scrubs = [it for it in self.events if it.kind == "scrub"]
        if self._round_from is None:
            # Until its first round ends, a new store counts all blocks as verified at one time.
            self._round_from = steady_s - next((now - it.at for it in scrubs if not it.is_bad), oldest_s or 0.0)
        elif oldest_s is not None and steady_s - oldest_s > self._round_from + ROUNDING_S:
            self._round_from = steady_s
            is_clean = self._watched_from <= now - oldest_s and not any(it.is_bad for it in scrubs[:1])
            result = ", and none was corrupt" * is_clean
            blocks = "the blocks on the disks that work" if has_absent_disks else "all blocks"
            self._add(now, "scrub", f"verified {blocks} within {_duration(oldest_s)}{result}", False)

    def note_alert(self, now: float, target: str, title: str, *, is_sent: bool) -> None:
        """Record a delivery. The error of a failed one is left out, since it may quote a secret."""
        self._add(now, "alert", f"{'sent' if is_sent else 'could not be sent'} to {target}: {title}", not is_sent)


def _duration(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))
