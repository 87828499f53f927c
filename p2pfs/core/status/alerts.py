"""Decides when an alert is due, and which member sends it. Each target, such as `ntfy`, is decided by itself."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from p2pfs.core.json_records import at_most, encode
from p2pfs.core.problems import without_amounts
from p2pfs.core.protocol import wire

MAX_TOPICS = 64
PATIENCE = 15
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
            f"{it['node']} {it['subject']} {without_amounts(it['reason'].partition(';')[0])}" for it in status["advice"]
            if it["action"] == "add-space" or not (is_healthy or it["action"] == "wait")
        }
        digests = sorted(hashlib.sha256(ascii(it).encode()).hexdigest()[:16] for it in topics)
        return cls(status["verdict"], tuple(digests[:MAX_TOPICS]))

    @property
    def is_fine(self) -> bool:
        """Whether there is nothing to report."""
        return self == Condition()

    def delay_s(self, configured_s: float) -> float:
        """Return how long it must last. A cluster that needs nobody, as in its first audit, gets more time."""
        return configured_s * (PATIENCE if self == Condition("degraded") else 1)

    def is_news_after(self, told: Condition) -> bool:
        """Return whether the verdict has changed, a problem is new, or the last one is gone."""
        return (self.verdict, self.is_fine) != (told.verdict, told.is_fine) or not set(self.topics) <= set(told.topics)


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


def to_wire(by_target: Mapping[str, Notice | TargetState]) -> bytes:
    """Encode records as JSON."""
    return wire.dump_json({target: encode(it) for target, it in by_target.items()})


def senders(states: Mapping[str, TargetState]) -> set[str]:
    """Return the IDs of the members that send: the first that has not failed to deliver, and those that retry."""
    failed = {id for id, it in states.items() if it.error}
    return failed.union(sorted(states.keys() - failed)[:1])


class Alert(NamedTuple):
    """A message."""

    event: str
    """`changed`, `reminder` or `test`."""
    verdict: str
    is_fine: bool
    node: str
    """The sender's name."""
    reasons: list[str]

    @property
    def title(self) -> str:
        """One line of ASCII."""
        state = {"at-risk": "data is at risk", "lost": "data is lost"}.get(self.verdict, self.verdict)
        if self.verdict == "healthy" and not self.is_fine:
            state = "space is running out"
        return f"p2pfs on {self.node}: {state}" + ("" if self.event == "changed" else f" ({self.event})")

    @property
    def text(self) -> str:
        """The problems with their remedies, worst first."""
        if self.is_fine:
            return "Nothing needs attention."
        data = "\n".join(f"- {it}" for it in self.reasons).encode(errors="replace")
        rest = "…\n`p2pfs-cli status` shows the rest." * (len(data) > MAX_TEXT_BYTES)
        return data[:MAX_TEXT_BYTES].decode(errors="ignore") + rest
