"""Holds the state of `top`: a node's latest responses, and the rates between samples."""

import collections
import re
import threading
from typing import NamedTuple

from p2pfs import errors
from p2pfs.admin.status_verbs import Peer, Status

MAX_SAMPLES = 150
"""Number of samples kept: five minutes."""
USER_LISTENERS = ("local", "client")
"""Values of the `door` metric label for callers that are not members."""
MONITORING_VERBS = {"HELLO", "STATUS", "PEERS", "METRICS", "FACTS"}
"""Requests made by `top` and other monitoring, which are not counted as traffic."""
_SAMPLE = re.compile(r'^(p2pfs_\w+?)(?:\{(.*)\})? (\S+)$', re.MULTILINE)


class NodeCounters(NamedTuple):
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


class Snapshot(NamedTuple):
    """The output of `--json top`."""

    status: Status
    peers: list[Peer]
    rates: Rates


class Sample(NamedTuple):
    """One sample of a node's state."""

    at: float
    status: Status
    peers: list[Peer]
    counts: NodeCounters


class NodeHistory:
    """The latest sample and the recent rates. One thread updates it while another draws."""

    def __init__(self) -> None:
        self.last: Sample | None = None
        self.rates: collections.deque[Rates] = collections.deque(maxlen=MAX_SAMPLES)
        self.scrubbed_shards_s: float | None = None
        """Shards scrubbed per second, while a manually started scrub is running."""
        self.error = ""
        """The error of the last poll, or empty if it succeeded."""
        self.updated = threading.Event()

    def record(self, sample: Sample) -> None:
        """Record a sample and compute the rates since the previous one."""
        before, self.last, self.error = self.last, sample, ""
        if before is not None and before.status.id == sample.status.id:
            seconds = max(0.001, sample.at - before.at)
            # A restarted node counts from 0 again.
            delta = NodeCounters(
                *(max(0.0, now - then) for now, then in zip(sample.counts, before.counts, strict=True))
            )
            self.rates.append(Rates(
                delta.received_bytes / seconds, delta.sent_bytes / seconds, delta.requests / seconds,
                delta.seconds / delta.requests if delta.requests else 0.0, delta.repaired_bytes / seconds,
                delta.scrubbed_bytes / seconds,
            ))
            self.scrubbed_shards_s = _scrub_rate(before, sample, seconds, self.scrubbed_shards_s)
        self.updated.set()

    def record_error(self, error: errors.P2pfsError) -> None:
        """Record a failed poll."""
        self.error = str(error)
        self.updated.set()


def _scrub_rate(before: Sample, now: Sample, seconds: float, average: float | None) -> float | None:
    then, scrub = before.status.scrub, now.status.scrub
    if scrub is None or then is None or scrub.done is None or then.done is None or scrub.done < then.done:
        return None
    rate = (scrub.done - then.done) / seconds
    return rate if average is None else 0.8 * average + 0.2 * rate


def parse_counters(text: str) -> NodeCounters:
    """Extract the counters from a METRICS response."""
    totals: dict[str, float] = collections.defaultdict(float)
    for name, labels, value in _SAMPLE.findall(text):
        if labels:
            pairs = dict(re.findall(r'(\w+)="([^"]*)"', labels))
            if pairs.get("door") not in USER_LISTENERS or pairs.get("verb") in MONITORING_VERBS:
                continue
        totals[name] += float(value) if value != "+Inf" else 0.0
    return NodeCounters(
        totals["p2pfs_received_bytes_total"], totals["p2pfs_sent_bytes_total"], totals["p2pfs_request_seconds_count"],
        totals["p2pfs_request_seconds_sum"], totals["p2pfs_bytes_repaired_total"], totals["p2pfs_scrubbed_bytes_total"],
    )
