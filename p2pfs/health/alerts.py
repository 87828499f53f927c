"""Decides when an alert is due, and which member sends it. Each target, such as `ntfy`, is decided by itself."""

import collections
import hashlib
import re
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from p2pfs.formats.json_records import at_most
from p2pfs.formats.problems import VERDICTS, without_amounts
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Verb

MAX_TOPICS = 64
PATIENCE = 15
"""A cluster that needs nobody, as in its first audit, gets this many times the delay."""
FORGETTING = 0.1
"""What a second without a fault takes from the time that it has lasted, so that one that comes and goes adds up."""
BURST, BURST_S, BURST_PATIENCE = 6, 12 * 3600, 30
"""After so many changes in so many seconds, all but a worse verdict must last so many times the delay."""
MAX_RETRY_S = 900.0
MAX_TEXT_BYTES = 3000
"""ntfy turns a message of over 4 KiB into an attachment."""


class Condition(NamedTuple):
    """What an alert is about. Progress and amounts are left out, so that a repair is no news."""

    verdict: str = "healthy"
    topics: Annotated[tuple[str, ...], at_most(MAX_TOPICS)] = ()
    """A digest of each problem that needs a person."""

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> Condition:
        """Read the response to STATUS. Of the remarks on a healthy cluster, only a lack of space counts."""
        is_healthy = status["verdict"] == "healthy"
        topics = {
            _topic(it) for it in status["advice"]
            if it["action"] == "add-space" or not (is_healthy or it["action"] == "wait")
        }
        digests = sorted(hashlib.sha256(ascii(it).encode()).hexdigest()[:16] for it in topics)
        return cls(status["verdict"], tuple(digests[:MAX_TOPICS]))

    @property
    def is_fine(self) -> bool:
        """Whether there is nothing to report."""
        return self == Condition()

    def is_news_after(self, told: Condition) -> bool:
        """Return whether the verdict has changed, a problem is new, or the last one is gone."""
        return (self.verdict, self.is_fine) != (told.verdict, told.is_fine) or not set(self.topics) <= set(told.topics)


def _topic(advice: Mapping[str, Any]) -> tuple[str, str]:
    """A dying disk changes its state, and a quoted error its text; neither is a new problem."""
    fault = re.sub(r"\(.*\)", "", without_amounts(advice["reason"])).partition(";")[0]
    return advice["node"], advice["subject"] or fault


class Notice(NamedTuple):
    """The last alert that a target accepted. Of two, the greater is the later, whatever the clocks say."""

    number: int = 0
    at: float = 0.0
    """Unix time."""
    condition: Condition = Condition()


class TargetState(NamedTuple):
    """What a member knows about a target that it has configured."""

    last: Notice = Notice()
    error: str = ""
    """Why this member could not deliver the alert that is due."""
    started: float = 0.0
    """When the member started, as Unix time."""


def senders(states: Mapping[str, TargetState]) -> set[str]:
    """Return the IDs of the members that send: those that retry, and of the others the one that has run longest.

    A member that keeps restarting would never see a fault last.
    """
    failed = {id for id, it in states.items() if it.error}
    return failed.union(sorted(states.keys() - failed, key=lambda id: (states[id].started, id))[:1])


class Schedule:
    """Decides when the sender tells one target. Times are monotonic."""

    def __init__(self) -> None:
        self._changes: collections.deque[float] = collections.deque(maxlen=BURST)
        self.reset()

    def reset(self) -> None:
        """Start over, since the target has been told or another member serves it."""
        self._seen_at = self._bad_s = self._bad_rate = self._retry_at = self._pause_s = 0.0
        self._better_since: float | None = None

    def due(self, now: float, seen: Condition, told: Condition, delay_s: float, may_remind: bool) -> str:
        """Take note of the condition, and return the event to send now, if any. Good news must last without a break."""
        rise = VERDICTS.index(seen.verdict) - VERDICTS.index(told.verdict) if told.verdict in VERDICTS else 1
        event = "changed" if seen.is_news_after(told) else "reminder" if may_remind and not seen.is_fine else ""
        is_noisy = rise <= 0 and len(self._changes) == BURST and now - self._changes[0] < BURST_S
        patience = BURST_PATIENCE if is_noisy else PATIENCE if seen == Condition("degraded") else 1
        is_better = event == "changed" and rise <= 0 and set(seen.topics) <= set(told.topics)

        self._bad_s = min(delay_s, max(0.0, self._bad_s + self._bad_rate * (now - self._seen_at)))
        self._seen_at, self._bad_rate = now, 1 / patience if event and not is_better else -FORGETTING
        if not is_better or self._better_since is None:
            self._better_since = now if is_better else None
        lasted_s = self._bad_s if self._better_since is None else (now - self._better_since) / patience
        return event if lasted_s >= delay_s and now >= self._retry_at else ""

    def note_sent(self, now: float, event: str) -> None:
        """Record that the target has accepted an alert."""
        if event == "changed":
            self._changes.append(now)
        self.reset()

    def note_failure(self, now: float) -> None:
        """Pause for longer each time: a delivery that failed may have reached a person all the same."""
        self._pause_s = min(MAX_RETRY_S, 2 * self._pause_s or 1.0)
        self._retry_at = now + self._pause_s


class Alert(NamedTuple):
    """A message."""

    event: str
    """`changed`, `reminder` or `test`."""
    verdict: str
    is_fine: bool
    node: str
    """The sender's name."""
    reasons: list[str]
    summary: tuple[str, ...] = ()
    """The lines in which `status` shows them."""

    @property
    def title(self) -> str:
        """One line of ASCII."""
        state = {"at-risk": "data is at risk", "lost": "data is lost"}.get(self.verdict, self.verdict)
        if self.verdict == "healthy" and not self.is_fine:
            state = "space is running out"
        return f"p2pfs on {self.node}: {state}" + ("" if self.event == "changed" else f" ({self.event})")

    @property
    def text(self) -> str:
        """The problems with their remedies."""
        if self.is_fine:
            return "Nothing needs attention."
        data = "\n".join(self.summary or self.reasons).encode(errors="replace")
        rest = "…\n`p2pfs-cli status` shows the rest." * (len(data) > MAX_TEXT_BYTES)
        return data[:MAX_TEXT_BYTES].decode(errors="ignore") + rest


ALERT_STATES = Verb("ALERTS state", NOTHING, dict[str, TargetState], Right.ADMINISTER)
