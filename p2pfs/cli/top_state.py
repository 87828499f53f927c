"""Holds the state of `top`: a node's latest responses, and the rates between samples."""

from __future__ import annotations

import collections
import re
import threading
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors

if TYPE_CHECKING:
    from p2pfs.client.answers import Peer
    from p2pfs.client.reports import Status

KEPT = 150
"""Number of samples kept: five minutes."""
USERS = ("local", "client")
"""Values of the `door` metric label for callers that are not members."""
WATCHING = {"HELLO", "STATUS", "PEERS", "METRICS", "FACTS"}
"""Requests made by `top` and other monitoring, which are not counted as traffic."""
_SAMPLE = re.compile(r'^(p2pfs_\w+?)(?:\{(.*)\})? (\S+)$', re.MULTILINE)


class Counts(NamedTuple):
    """A node's cumulative counters since it started."""

    received_bytes: float = 0.0
    """Bytes received from users."""
    sent_bytes: float = 0.0
    requests: float = 0.0
    seconds: float = 0.0
    """Total duration of these requests."""
    repaired_bytes: float = 0.0
    scrubbed_bytes: float = 0.0


class Rates(NamedTuple):
    """Per-second rates between two samples."""

    received: float
    sent: float
    requests: float
    answer_s: float
    """Mean request duration, or 0 if there were no requests."""
    repaired: float
    scrubbed: float


class Look(NamedTuple):
    """One sample of a node's state."""

    at: float
    status: Status
    peers: list[Peer]
    counts: Counts


class NodeHistory:
    """The latest sample and the recent rates. One thread updates it while another draws."""

    def __init__(self) -> None:
        self.last: Look | None = None
        self.rates: collections.deque[Rates] = collections.deque(maxlen=KEPT)
        self.scrubbed_shards_s: float | None = None
        """Shards scrubbed per second, while a manually started scrub is running."""
        self.error = ""
        """The error of the last poll, or empty if it succeeded."""
        self.is_new = threading.Event()

    def take(self, look: Look) -> None:
        """Record a sample and compute the rates since the previous one."""
        before, self.last, self.error = self.last, look, ""
        if before is not None and before.status.id == look.status.id:
            seconds = max(0.001, look.at - before.at)
            # A restarted node counts from 0 again.
            grown = Counts(*(max(0.0, now - then) for now, then in zip(look.counts, before.counts, strict=True)))
            self.rates.append(Rates(
                grown.received_bytes / seconds, grown.sent_bytes / seconds, grown.requests / seconds,
                grown.seconds / grown.requests if grown.requests else 0.0, grown.repaired_bytes / seconds,
                grown.scrubbed_bytes / seconds,
            ))
            self.scrubbed_shards_s = _pace(before, look, seconds, self.scrubbed_shards_s)
        self.is_new.set()

    def fail(self, error: errors.P2pfsError) -> None:
        """Record a failed poll."""
        self.error = str(error)
        self.is_new.set()


def _pace(before: Look, now: Look, seconds: float, usual: float | None) -> float | None:
    then, scrub = before.status.scrub, now.status.scrub
    if scrub is None or then is None or scrub.done is None or then.done is None or scrub.done < then.done:
        return None
    pace = (scrub.done - then.done) / seconds
    return pace if usual is None else 0.8 * usual + 0.2 * pace


def counts_of(text: str) -> Counts:
    """Extract the counters from a METRICS response. An older node has only some of them."""
    found: dict[str, float] = collections.defaultdict(float)
    for name, labels, value in _SAMPLE.findall(text):
        if labels:
            pairs = dict(re.findall(r'(\w+)="([^"]*)"', labels))
            if pairs.get("door") not in USERS or pairs.get("verb") in WATCHING:
                continue
        found[name] += float(value) if value != "+Inf" else 0.0
    return Counts(
        found["p2pfs_received_bytes_total"], found["p2pfs_sent_bytes_total"], found["p2pfs_request_seconds_count"],
        found["p2pfs_request_seconds_sum"], found["p2pfs_bytes_repaired_total"], found["p2pfs_scrubbed_bytes_total"],
    )
