"""Samples client read and write traffic every few seconds, and keeps one hour of history."""

from __future__ import annotations

from array import array
from collections import Counter

from p2pfs import metrics
from p2pfs.health.dashboard_stats import STEP_S, STEPS, TrafficSample
from p2pfs.worker import Worker

WRITE_VERBS = {"STORE", "IMPORT", "UPLOAD", "WRITE"}
READ_VERBS = {
    "READ", "READS", "OBJECTS", "LEAVES", "FETCH", "POUR", "RESOLVE", "BLOCK", "EXPORT", "READPLAIN", "POURPLAIN",
    "POURHEAD",
}
CONTENT_ROUTES = {"website", "share", "ipfs", "pins"}
"""S3 is counted by operation instead, because its port also answers health checks."""
WIDTH = len(TrafficSample._fields)


class TrafficLog(Worker):
    """A ring buffer of samples taken from the metrics, with a fixed size of about 23 KB."""

    def __init__(self) -> None:
        super().__init__("traffic")
        self._samples = array("q", bytes(8 * STEPS * WIDTH))
        self._count = 0
        self._previous = _totals()
        self._add_loop("sample", self._sample, delay_s=STEP_S)

    def _sample(self) -> float:
        totals = _totals()
        offset = self._count % STEPS * WIDTH
        self._samples[offset : offset + WIDTH] = array(
            "q", [new - old for new, old in zip(totals, self._previous, strict=True)]
        )
        self._previous = totals
        self._count += 1
        return STEP_S

    def samples(self) -> list[TrafficSample]:
        """Return the recorded samples, oldest first."""
        return [
            TrafficSample(*self._samples[number % STEPS * WIDTH :][:WIDTH])
            for number in range(max(0, self._count - STEPS), self._count)
        ]


def _totals() -> TrafficSample:
    client_traffic = [(verb, stats) for (origin, verb), stats in metrics.all_traffic() if origin != "member"]
    writes = [stats for verb, stats in client_traffic if verb in WRITE_VERBS]
    reads = [stats for verb, stats in client_traffic if verb in READ_VERBS]
    http = _http_responses()
    return TrafficSample(
        stored_bytes=sum(stats.received_bytes for stats in writes),
        read_bytes=sum(stats.sent_bytes for stats in reads),
        requests=sum(sum(stats.counts) for stats in writes + reads),
        reads=int(metrics.BLOCKS_READ.value), read_ms=int(1000 * metrics.READ_SECONDS.value),
        http_requests=http.total(), http_refused=http["4"], http_failed=http["5"],
    )


def _http_responses() -> Counter[str]:
    """Count users' requests by the first digit of their status. Reads of the API are left out: the console polls it."""
    counts: Counter[str] = Counter()
    for (route, method, status), _ in metrics.HTTP_REQUESTS.samples():
        if route in CONTENT_ROUTES or (route == "api" and method not in ("GET", "HEAD")):
            counts[status[:1]] += int(metrics.HTTP_REQUESTS.labels(route, method, status).value)
    for (operation, status, _code), stats in metrics.S3_TRAFFIC.items():
        if operation != "HealthCheck":
            counts[status[:1]] += sum(stats.counts)
    return counts
