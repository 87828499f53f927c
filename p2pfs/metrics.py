"""Defines all metrics of a node. The `METRICS` verb returns them, and docs/MONITORING.md explains them.

Values are plain numbers that only the hub updates. The Prometheus library is imported on the first scrape, because it
would add a tenth to a node's startup time. Labels (verbs, outcomes, states, kinds of caller) have low cardinality,
whatever clients send.
"""

import bisect
import collections
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

lazy from prometheus_client import CollectorRegistry, ProcessCollector, core, generate_latest
lazy from prometheus_client.core import Metric as Family

LATENCY_BUCKETS_S = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0)
"""Histogram buckets of `request_seconds`, ranging from a cached block to a file of several gigabytes."""
HTTP_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
S3_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0)


class Number:
    """The value of a counter or gauge."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0.0

    def inc(self, by: float = 1) -> None:
        """Increase the value by `by`."""
        self.value += by

    def dec(self) -> None:
        """Decrease the value by one."""
        self.value -= 1

    def set(self, value: float) -> None:
        """Replace the value."""
        self.value = value


class Histogram:
    """A histogram of durations."""

    __slots__ = ("_bounds_s", "counts", "seconds")

    def __init__(self, bounds_s: Sequence[float] = LATENCY_BUCKETS_S) -> None:
        self._bounds_s = bounds_s
        self.seconds = 0.0
        self.counts = [0] * (len(bounds_s) + 1)

    def observe(self, seconds: float) -> None:
        """Record one duration."""
        self.seconds += seconds
        self.counts[bisect.bisect_left(self._bounds_s, seconds)] += 1

    def add(self, seconds: float, counts: Sequence[int]) -> None:
        """Record the durations of another histogram with the same bounds."""
        self.seconds += seconds
        self.counts = [own + other for own, other in zip(self.counts, counts, strict=True)]

    def buckets(self) -> list[tuple[str, float]]:
        """Return cumulative bucket counts, as Prometheus expects."""
        return list(zip([*map(str, self._bounds_s), "+Inf"], itertools.accumulate(self.counts), strict=True))


Labels = tuple[str, ...]
Samples = Iterable[tuple[Labels, float | Histogram]]


class MetricInfo(NamedTuple):
    """A metric's name, type, label names and help text."""

    name: str
    type: str
    labels: Labels
    help: str


class Metric(Number):
    """A counter or gauge: a single value if it has no labels, otherwise one value per label set."""

    def __init__(self, row: MetricInfo) -> None:
        super().__init__()
        self.row = row
        self._by_labels: dict[Labels, Number] = {} if row.labels else {(): self}

    def labels(self, *values: str) -> Number:
        """Return the value for these labels, creating it if necessary."""
        number = self._by_labels.get(values)
        if number is None:
            number = self._by_labels[values] = Number()
        return number

    def clear(self) -> None:
        """Remove the values of all label sets."""
        self._by_labels.clear()

    def samples(self) -> Samples:
        """Return each label set with its value."""
        return [(labels, number.value) for labels, number in self._by_labels.items()]


class DerivedMetric(NamedTuple):
    """A metric whose samples are computed from values kept elsewhere."""

    row: MetricInfo
    samples: Callable[[], Samples]


class RequestStats(Histogram):
    """Request durations and byte counts since startup, for one kind of request."""

    __slots__ = ("received_bytes", "sent_bytes")

    def __init__(self, bounds_s: Sequence[float] = LATENCY_BUCKETS_S) -> None:
        super().__init__(bounds_s)
        self.received_bytes = 0
        self.sent_bytes = 0

    def numbers(self) -> list[Any]:
        """Return the arguments for `merge`."""
        return [self.seconds, self.received_bytes, self.sent_bytes, *self.counts]

    def merge(self, seconds: float, received_bytes: int, sent_bytes: int, *counts: int) -> None:
        """Add the statistics of other requests."""
        self.add(seconds, counts)
        self.received_bytes += received_bytes
        self.sent_bytes += sent_bytes


_traffic: dict[tuple[str, str], RequestStats] = {}


def traffic(listener: str, verb: str) -> RequestStats:
    """Return the statistics for a kind of caller (`listener`, see `tls.PeerIdentity`) and a verb of
    `protocol/wire.py`.
    """
    stats = _traffic.get((listener, verb))
    if stats is None:
        stats = _traffic[listener, verb] = RequestStats()
    return stats


def all_traffic() -> list[tuple[tuple[str, str], RequestStats]]:
    """Return the statistics of all requests, by kind of caller and verb."""
    return list(_traffic.items())


def _s3_table() -> dict[Labels, RequestStats]:
    return collections.defaultdict(lambda: RequestStats(S3_BUCKETS_S))


S3_LABELS = "operation", "status", "code"
S3_TRAFFIC = _s3_table()
"""By S3_LABELS; `code` is empty after a success. A request updates one entry, and a scrape derives all metrics."""
_S3_REPORT = "p2pfs_s3"


def _s3_metric(
    name: str, type: str, help: str, read: Callable[[RequestStats], float | Histogram], *more_labels: str
) -> DerivedMetric:
    names = "operation", *more_labels

    def samples() -> Samples:
        sums = _s3_table()
        for key, stats in S3_TRAFFIC.items():
            if all(labels := tuple(key[S3_LABELS.index(it)] for it in names)):
                sums[labels].merge(*stats.numbers())
        return [(labels, read(stats)) for labels, stats in sorted(sums.items())]

    return DerivedMetric(MetricInfo(f"p2pfs_s3_{name}", type, names, help), samples)


def _counter(name: str, help: str, *labels: str) -> Metric:
    return Metric(MetricInfo(f"p2pfs_{name}", "counter", labels, help))


def _gauge(name: str, help: str, *labels: str) -> Metric:
    return Metric(MetricInfo(f"p2pfs_{name}", "gauge", labels, help))


def _request_metric(
    name: str, type: str, help: str, read: Callable[[RequestStats], float | Histogram]
) -> DerivedMetric:
    return DerivedMetric(
        MetricInfo(f"p2pfs_{name}", type, ("door", "verb"), help),
        lambda: [(labels, read(stats)) for labels, stats in sorted(_traffic.items())],
    )


CONNECTIONS = _gauge("connections", "Open inbound connections")
MAX_CONNECTIONS = _gauge("max_connections", "Configured limit on inbound connections")
CONNECTIONS_REFUSED = _counter(
    "refused_connections", "Connections closed without being served, by reason", "why"
)
REQUESTS = _counter("requests", "Requests answered, by verb and by OK or the error's token", "verb", "outcome")
REQUEST_SECONDS = _request_metric(
    "request_seconds", "histogram", "Request latency, by listener and verb", lambda stats: stats
)
RECEIVED_BYTES = _request_metric(
    "received_bytes", "counter", "Bytes received in requests: bodies, and files that the node read itself",
    lambda stats: stats.received_bytes,
)
SENT_BYTES = _request_metric(
    "sent_bytes", "counter", "Bytes sent in responses: bodies, and files that the node wrote itself",
    lambda stats: stats.sent_bytes,
)
GREENLET_FAILURES = _counter("greenlet_failures", "Uncaught exceptions in greenlets and worker steps")
SPOOL_LOSSES = _counter("spool_losses", "Times that a process had no room for the data of a slow transfer")
HUB_DELAY = Histogram((0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5))
HUB_DELAY_SECONDS = DerivedMetric(
    MetricInfo("p2pfs_hub_delay_seconds", "histogram", (), "Event loop delay, sampled when a background loop wakes"),
    lambda: [((), HUB_DELAY)],
)
BLOCKS_WRITTEN = _counter("blocks_written", "Blocks made durable on this node's disk")
BYTES_WRITTEN = _counter("bytes_written", "Bytes of blocks made durable on this node's disk")
BLOCKS_SENT = _counter("blocks_sent", "Blocks sent to other nodes", "outcome")
BLOCKS_FETCHED = _counter("blocks_fetched", "Blocks fetched from other nodes", "outcome")
BLOCKS_CORRUPT = _counter("blocks_corrupt", "Local or fetched blocks that did not match their CID")
THREAD_JOBS = _counter("thread_jobs", "Jobs that the event loop gave to threads")
BLOCKS_READ = _counter("blocks_read", "Blocks that this node read for clients, wherever they were")
READ_SECONDS = _counter("read_seconds", "Total time spent reading blocks for clients")
HEDGES = _counter("hedges", "Hedged reads: a second replica was asked because the first was slow or failed")
BLOCKS_SCRUBBED = _counter("scrubbed_blocks", "Blocks on this disk that the scrub read and found good")
BYTES_SCRUBBED = _counter("scrubbed_bytes", "Bytes of blocks that the scrub read and found good")
BLOCKS_REPAIRED = _counter("blocks_repaired", "Blocks that the audit fetched because this node should hold them")
BYTES_REPAIRED = _counter("bytes_repaired", "Bytes of blocks that the audit fetched")
BLOCKS_DECODED = _counter("blocks_decoded", "Blocks that were rebuilt from the rest of their stripe")
STRIPE_REPAIR_READ_BYTES = _counter("stripe_repair_read_bytes", "Bytes read to repair or move the blocks of stripes")
BLOCKS_RELEASED = _counter("blocks_given_up", "Blocks that the audit dropped because all their owners hold them")
BLOCKS_COLLECTED = _counter("blocks_collected", "Blocks that garbage collection deleted because no pin references them")
AUDITS = _counter("audits", "Completed audits, which compare the catalog with this node's disk")
AUDIT_END = _gauge("audit_end_seconds", "Unix time at which the last audit finished")
REPAIR_BACKLOG_BYTES = _gauge("left_bytes", "Bytes that this node should hold and has yet to fetch")
AUDIT_INTERVAL = _gauge("audit_interval_seconds", "Configured maximum time between audits")
LIVE_BLOCKS = _gauge("live_blocks", "Live blocks among those that this node counts")
UNDER_REPLICATED_BLOCKS = _gauge("below_blocks", "Under-replicated blocks among those that this node counts")
SINGLE_REPLICA_BLOCKS = _gauge("single_blocks", "Under-replicated blocks with one reachable replica")
UNREACHABLE_BLOCKS = _gauge("silent_blocks", "Blocks with no reachable replica while a member is dead or unresponsive")
LOST_BLOCKS = _gauge("lost_blocks", "Blocks that no member has, among those that this node counts")
STRIPES = _gauge("stripes", "Stripes that this node counts, by state", "state")
STRIPE_CONTENT_BYTES = _gauge("stripe_content_bytes", "Bytes of content in the stripes that this node counts")
STRIPE_STORED_BYTES = _gauge("stripe_stored_bytes", "Bytes of content and parity in the stripes that this node counts")
STRIPE_LEFT_BYTES = _gauge("stripe_left_bytes", "Bytes still to rebuild or move in the stripes that this node counts")
PENDING_CONVERSIONS = _gauge("pending_conversions", "Pins and objects that wait for another redundancy policy")
REPLICAS_WANTED = _gauge("replicas_wanted", "Configured replication factor")
REPLICAS_POSSIBLE = _gauge("replicas_possible", "Replication factor achievable with the current nodes")
MEMBERS = _gauge("members", "Members that this node knows, by state", "state")
IS_PART_TIME = _gauge("is_part_time", "1 if this node has `always_on = no`, and another has not")
PINS = _gauge("pins", "Pins in the catalog, excluding tombstones")
TOMBSTONES = _gauge("tombstones", "Records of removed pins in the catalog")
MAX_PINS = _gauge("max_pins", "Configured limit on catalog records, including tombstones")
STORED_BLOCKS = _gauge("stored_blocks", "Blocks on this node's disk")
STORED_BYTES = _gauge("stored_bytes", "Bytes of blocks on this node's disk")
FREE_BYTES = _gauge("free_bytes", "Bytes that can still be stored, limited by the disk, max_size and reserve_free")
FAILED_DISKS = _gauge("failed_disks", "Reachable members whose disk rejects writes")
RAFT_UNAVAILABLE = _gauge("raft_unavailable", "1 while too few voters respond, so buckets cannot be read or written")
RAFT_UNAVAILABLE_ALIAS = _gauge("keepers_lack", "The former name of p2pfs_raft_unavailable")
RAFT_IS_LEADER = _gauge("raft_is_leader", "1 while this node is the leader of the ledger")
RAFT_IS_VOTER = _gauge("raft_is_voter", "1 while this node is a voter with an intact ledger")
RAFT_VOTERS = _gauge("raft_voters", "Voters that this node knows of, reachable or not; 0: there is no ledger")
RAFT_TERM = _gauge("raft_term", "The Raft term that this node is in")
RAFT_APPLIED = _gauge("raft_applied_index", "Index of the last entry in this node's ledger")
RAFT_LAG = _gauge("raft_lag_entries", "Entries by which this node's ledger is behind the leader's; NaN: unknown")
MIRROR_COMPLETE = _gauge("mirror_complete_timestamp_seconds", "Time up to which a copy is complete, or 0", "mirror")
MIRROR_FAILED = _gauge("mirror_failed", "Objects, pins and settings that could not be copied", "mirror")
MIRROR_ALERT = _gauge("mirror_mass_deletion", "1 until a mass deletion at the source is acknowledged", "mirror")
MIRRORED = _gauge("mirrored_timestamp_seconds", "Time up to which another cluster has copied this one", "mirror")
EVENTS_PENDING = _gauge("events_pending", "Events that wait for delivery, in the whole cluster", "webhook")
EVENTS_MAX_PENDING = _gauge("events_max_pending", "Configured limit on the events that wait for one webhook")
EVENTS_DROPPED = _counter("events_dropped", "Events that a full backlog lost, in the whole cluster", "webhook")
EVENTS_DELIVERED = _counter("events_delivered", "Events that this node delivered as the Raft leader", "webhook")
EVENTS_DISCARDED = _counter("events_discarded", "Events that this node deleted for a `discard` webhook", "webhook")
EVENT_FAILURES = _counter("event_failures", "Failed attempts of this node to deliver events", "webhook")
WEBHOOK_FAILING = _gauge("webhook_failing", "1 while this node leads and cannot deliver to a webhook", "webhook")
PROBLEMS = _gauge("problems", "Faults of this node's metadata, clock, disks and workers, by their verdict", "verdict")
DISK_FAILING = _gauge("disk_fails", "1 while this node's disk rejects writes")
DISK_STATE = _gauge("disk_state", "1 for the state of each of this node's disks", "disk", "path", "state")
DISK_SIZE = _gauge("disk_size_bytes", "Size of a disk's file system", "disk", "path")
DISK_USED = _gauge("disk_used_bytes", "Bytes of blocks on a disk", "disk", "path")
DISK_FREE = _gauge("disk_free_bytes", "Bytes that can still be stored on a disk", "disk", "path")
DISK_FREE_INODES = _gauge("disk_free_inodes", "Files that a disk can still take, if that is limited", "disk", "path")
DISK_RECLAIMABLE = _gauge("disk_reclaimable_bytes", "Bytes that compacting a disk's packs would free", "disk", "path")
DISK_SHORT_BLOCKS = _gauge("disk_short_blocks", "Blocks that are on fewer of this node's disks than they should be")
DISK_PENDING_SHARDS = _gauge("disk_pending_shards", "Shards still to be rebalanced between this node's disks")
DISK_MOVED_BYTES = _counter("disk_moved_bytes", "Bytes copied between this node's disks")
QUARANTINED = _gauge("quarantined_blocks", "Files in the quarantine directory")
SCRUB_OLDEST = _gauge(
    "scrub_oldest_seconds", "Upper bound on the time since any local block was verified; +Inf: unknown"
)
SCRUB_PERIOD = _gauge("scrub_period_seconds", "Configured period within which every block is verified")
CLOCK_SKEW = _gauge("clock_apart_seconds", "Largest clock offset between this node and any member")
CERTIFICATE_EXPIRY = _gauge(
    "certificate_end_seconds", "Unix time at which the cluster or HTTPS certificate expires", "of"
)
VERSION = _gauge("version_info", "1 for the version that this node runs", "version")
HTTP_REQUESTS = _counter(
    "http_requests", "HTTP requests served, by route group, method and status", "room", "method", "status"
)
HTTP_LATENCY: dict[str, Histogram] = collections.defaultdict(lambda: Histogram(HTTP_BUCKETS_S))
HTTP_SECONDS = DerivedMetric(
    MetricInfo("p2pfs_http_seconds", "histogram", ("room",), "Time to first byte of an HTTP response, by route group"),
    lambda: [((room,), it) for room, it in HTTP_LATENCY.items()],
)
HTTP_SENT_BYTES = _counter("http_sent_bytes", "Bytes sent in HTTP responses, by route group", "room")
S3_REQUESTS = _s3_metric("requests", "counter", "S3 requests, by HTTP status", lambda it: sum(it.counts), "status")
S3_ERRORS = _s3_metric("errors", "counter", "Failed S3 requests, by error code", lambda it: sum(it.counts), "code")
S3_SECONDS = _s3_metric("seconds", "histogram", "Time until an S3 response begins, including any upload", lambda it: it)
S3_RECEIVED_BYTES = _s3_metric("received_bytes", "counter", "Bytes of S3 request bodies", lambda it: it.received_bytes)
S3_SENT_BYTES = _s3_metric("sent_bytes", "counter", "Bytes of S3 response bodies", lambda it: it.sent_bytes)
BUCKET_BYTES = _gauge("bucket_bytes", "Size of all versions and unfinished uploads, as a quota counts it", "bucket")
BUCKET_OBJECTS = _gauge("bucket_objects", "Current objects of a bucket", "bucket")
BUCKET_VERSIONS = _gauge("bucket_versions", "Older versions and delete markers of a bucket", "bucket")
BUCKET_QUOTA = _gauge("bucket_quota_bytes", "Quota of a bucket that has one", "bucket")
FULLEST_QUOTA = _gauge("fullest_quota_ratio", "Highest share of its quota that any bucket uses")
_GATEWAY_COUNTERS = {it.row.name: it for it in (HTTP_REQUESTS, HTTP_SENT_BYTES, SPOOL_LOSSES)}


def take_gateway_counts() -> list[Any]:
    """In a gateway process, return what it has counted since the last call, as a JSON value."""
    counts: list[Any] = [[HTTP_SECONDS.row.name, [room], it.seconds, *it.counts] for room, it in HTTP_LATENCY.items()]
    HTTP_LATENCY.clear()
    counts += [[_S3_REPORT, labels, *stats.numbers()] for labels, stats in S3_TRAFFIC.items()]
    S3_TRAFFIC.clear()
    for name, counter in _GATEWAY_COUNTERS.items():
        for labels, value in counter.samples():
            counts += [[name, labels, value]] if value else []
            counter.labels(*labels).set(0)
    return counts


def add_gateway_counts(counts: list[Any]) -> None:
    """Add a result of `take_gateway_counts`. After an upgrade it may have unknown metrics, which are left out."""
    for name, labels, value, *buckets in counts:
        if name == HTTP_SECONDS.row.name:
            HTTP_LATENCY[labels[0]].add(value, buckets)
        elif name == _S3_REPORT:
            S3_TRAFFIC[tuple(labels)].merge(value, *buckets)
        elif name in _GATEWAY_COUNTERS:
            _GATEWAY_COUNTERS[name].labels(*labels).inc(value)


@functools.cache
def requests(verb: str, outcome: str) -> Number:
    """Return the REQUESTS counter for these labels. Cached, because the lookup costs more than the increment."""
    return REQUESTS.labels(verb, outcome)


def _all_metrics() -> Iterator[Metric | DerivedMetric]:
    return (value for value in globals().values() if isinstance(value, Metric | DerivedMetric))


def table() -> Iterator[MetricInfo]:
    """Return the descriptions of this module's metrics, in definition order."""
    return (metric.row for metric in _all_metrics())


class _Collector:
    """Adapts this module's metrics to prometheus_client."""

    def __init__(self, chosen: Iterable[Metric | DerivedMetric]) -> None:
        self._chosen = list(chosen)

    def collect(self) -> Iterator[Family]:
        """Yield the metric families in the order of `table`."""
        kinds: dict[str, Any] = {
            "counter": core.CounterMetricFamily,
            "gauge": core.GaugeMetricFamily,
            "histogram": core.HistogramMetricFamily,
        }
        for metric in self._chosen:
            name, kind, labels, help = metric.row
            family = kinds[kind](name, help, labels=labels)
            for values, value in metric.samples():
                args = (value.buckets(), value.seconds) if isinstance(value, Histogram) else (value,)
                family.add_metric(values, *args)
            yield family


def render() -> bytes:
    """Return all metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    ProcessCollector("p2pfs", registry=registry)  # node_exporter rejects these metrics without a prefix
    registry.register(_Collector(_all_metrics()))
    return generate_latest(registry)
