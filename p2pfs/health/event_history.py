"""What has happened on a node, for the console: failures, repairs, scrubs and alerts. Times are Unix seconds."""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import Count, at_most
from p2pfs.formats.problems import without_amounts
from p2pfs.health.status_summary import cause_of, doubts_redundancy, lacks_redundancy
from p2pfs.units import format_duration

MAX_EVENTS = 200
MAX_TEXT_CHARS = 300
ROUNDING_S = 0.25
"""STATUS rounds the age of the oldest verification."""
MAX_CAUSE_CHARS = 250
"""So that the event of its end quotes a cause whole."""
SETTLING_S = 30.0
"""After a start, a fault may take this long to be noticed again."""
SHORTAGE = "some data has less redundancy than it should"
_ABSENCE = re.compile(r"(the disk .+? of \S+) is [\w-]+ \(.*|(\S+) is dead")
_ENDING = re.compile(r"(?:over|given up) after [^:]*: ")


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


class _Fault(NamedTuple):
    text: str
    since: float
    is_inherited: bool = False
    """It began before this start and has not been seen since, so the time of its end is unknown."""


class History:
    """Turns what a node observes into events, and keeps the last MAX_EVENTS."""

    def __init__(self, events: Iterable[Event] = (), on_event: Callable[[], object] = bool) -> None:
        self.events = list(events)[:MAX_EVENTS]
        """The newest first."""
        self._on_event = on_event
        self._faults = _open_faults(self.events)
        """By `_subject`."""
        last_repair = [it for it in self.events if it.kind == "repair"][:1]
        self._shortage = next((_Fault(it.text, it.at, True) for it in last_repair if it.is_bad), None)
        self._started = math.inf
        self._bad_blocks = 0
        self._round_from: float | None = None
        """On the steady clock: the scrub's round is over when no verification is older."""
        self._watched_from = math.inf
        """Since when corrupt blocks have been recorded."""

    def _add(self, now: float, kind: str, text: str, is_bad: bool) -> None:
        self.events = [Event(max(0, round(now)), kind, text[:MAX_TEXT_CHARS], is_bad), *self.events[: MAX_EVENTS - 1]]
        self._on_event()

    def note_faults(
        self, now: float, faults: Sequence[str], is_counted: bool, works: Mapping[str, bool] = MappingProxyType({})
    ) -> None:
        """Take the node's current reasons. A repair is over only if `is_counted`, since an audit starts from zero.

        `works` has the name of each member and the title of each disk. One that is not there has been given up.
        """
        causes = {_subject(text): text for it in faults if (text := cause_of(it)[:MAX_CAUSE_CHARS])}
        is_doubtful = not is_counted or any(map(doubts_redundancy, faults))
        self._started = min(self._started, now)
        is_early = now < self._started + SETTLING_S
        for subject, fault in list(self._faults.items()):
            if subject in causes or (fault.is_inherited and is_early) or not works.get(subject, True):
                continue
            if is_doubtful and doubts_redundancy(fault.text):  # a loss may only have changed its words
                continue
            del self._faults[subject]
            ending = "given up" if _ABSENCE.fullmatch(fault.text) and subject not in works else "over"
            self._add(now, "failure", f"{ending} after {_lasted(fault, now)}: {fault.text}", False)
        for subject, text in causes.items():
            known = self._faults.get(subject)
            if known is None or without_amounts(known.text) != without_amounts(text):
                self._add(now, "failure", text, True)
            self._faults[subject] = _Fault(text, known.since if known else now)
        if any(map(lacks_redundancy, faults)):
            if self._shortage is None:
                self._add(now, "repair", SHORTAGE, True)
            self._shortage = _Fault(SHORTAGE, self._shortage.since if self._shortage else now)
        elif self._shortage and not is_doubtful and not (self._shortage.is_inherited and is_early):
            self._add(now, "repair", f"nothing is left to repair, after {_lasted(self._shortage, now)}", False)
            self._shortage = None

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


def _subject(cause: str) -> str:
    """Return what stays the same while a fault lasts: the disk or node that is away, or the text without amounts."""
    absence = _ABSENCE.fullmatch(cause)
    return absence[1] or absence[2] if absence else without_amounts(cause)


def _open_faults(events: Sequence[Event]) -> dict[str, _Fault]:
    faults: dict[str, _Fault] = {}
    for event in (it for it in reversed(events) if it.kind == "failure"):
        text = _ENDING.sub("", event.text, 1)[:MAX_CAUSE_CHARS]
        earlier = faults.pop(_subject(text), None)
        if event.is_bad:
            faults[_subject(text)] = _Fault(text, earlier.since if earlier else event.at, True)
    return faults


def _lasted(fault: _Fault, now: float) -> str:
    return "at most " * fault.is_inherited + _duration(now - fault.since)


def _duration(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))
