"""What `top` remembers of a node: its last answers, and what went on between them."""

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
"""Looks that are remembered: five minutes."""
USERS = ("local", "client")
"""The doors of those who are no members."""
WATCHING = {"HELLO", "STATUS", "PEERS", "METRICS", "FACTS"}
"""What this verb and other monitoring ask themselves."""
_SAMPLE = re.compile(r'^(p2pfs_\w+?)(?:\{(.*)\})? (\S+)$', re.MULTILINE)


class Counts(NamedTuple):
    """What a node counts since its start."""

    received_bytes: float = 0.0
    """From users."""
    sent_bytes: float = 0.0
    requests: float = 0.0
    seconds: float = 0.0
    """That these requests took."""
    repaired_bytes: float = 0.0
    scrubbed_bytes: float = 0.0


class Rates(NamedTuple):
    """What went on between two looks, by the second."""

    received: float
    sent: float
    requests: float
    answer_s: float
    """What a request took; 0 when there was none."""
    repaired: float
    scrubbed: float


class Look(NamedTuple):
    """What one node said at one time."""

    at: float
    status: Status
    peers: list[Peer]
    counts: Counts


class NodeHistory:
    """The last looks, and what they come to. Filled by a thread while another one draws."""

    def __init__(self) -> None:
        self.last: Look | None = None
        self.rates: collections.deque[Rates] = collections.deque(maxlen=KEPT)
        self.scrubbed_shards_s: float | None = None
        """How many a second, while a scrub that was asked for is under way."""
        self.error = ""
        """Why there was no answer last time."""
        self.is_new = threading.Event()

    def take(self, look: Look) -> None:
        """One more."""
        before, self.last, self.error = self.last, look, ""
        if before is not None and before.status.id == look.status.id:
            seconds = max(0.001, look.at - before.at)
            # A node that began anew counts from 0.
            grown = Counts(*(max(0.0, now - then) for now, then in zip(look.counts, before.counts, strict=True)))
            self.rates.append(Rates(
                grown.received_bytes / seconds, grown.sent_bytes / seconds, grown.requests / seconds,
                grown.seconds / grown.requests if grown.requests else 0.0, grown.repaired_bytes / seconds,
                grown.scrubbed_bytes / seconds,
            ))
            self.scrubbed_shards_s = _pace(before, look, seconds, self.scrubbed_shards_s)
        self.is_new.set()

    def fail(self, error: errors.P2pfsError) -> None:
        """There was no answer."""
        self.error = str(error)
        self.is_new.set()


def _pace(before: Look, now: Look, seconds: float, usual: float | None) -> float | None:
    then, scrub = before.status.scrub, now.status.scrub
    if scrub is None or then is None or scrub.done is None or then.done is None or scrub.done < then.done:
        return None
    pace = (scrub.done - then.done) / seconds
    return pace if usual is None else 0.8 * usual + 0.2 * pace


def counts_of(text: str) -> Counts:
    """The figures that matter here out of METRICS. An older node has some of them only."""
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
