"""Records what the console shows of the past: the space of the cluster, and this node's events and traffic."""

import contextlib
import logging
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import xxhash

from p2pfs import errors, green, metrics
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.datadir import is_data_dir, read_file, write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.json_records import encode
from p2pfs.formats.redundancy import Redundancy
from p2pfs.health import capacity_trend, console_verbs
from p2pfs.health.capacity_trend import HOUR_S, MOVING, ClusterUsage, Forecast, SpaceSample
from p2pfs.health.console_verbs import STEP_S, STEPS, TrafficSample
from p2pfs.health.event_history import Event, Events, History
from p2pfs.health.space import SpaceSurvey
from p2pfs.health.survey import HealthSurvey
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol import wire
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.worker import Worker

log = logging.getLogger(__name__)
FIRST_SAMPLE_S = 300.0
"""By then the members have found each other, and the disks are open."""
MOVING_SHARE = 0.001
"""A busy cluster always has a few blocks on their way. Up to this share of the used space, it counts as at rest."""


class _Space(NamedTuple):
    sample: SpaceSample
    policy: Redundancy
    fits_bytes: int
    held_bytes: int
    is_complete: bool
    """Whether every member and disk is counted."""


@dataclass(eq=False)
class CapacityRecorder(Worker):
    """Samples the space of the cluster. Each node has its own history of all of it, so none needs a leader."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    clock: ClusterClock
    raft_node: RaftNode
    policies: Policies
    space: SpaceSurvey
    health: HealthSurvey

    def __post_init__(self) -> None:
        super().__init__("capacity")
        self.space_samples = self.local.run(CAPACITY.load, self.config().node.data_dir)
        self._add_loop("record", self.record, delay_s=FIRST_SAMPLE_S)

    def record(self) -> float:
        """Take a sample if one is due, and return the seconds until the next."""
        if (now_ms := self.clock.confirmed_ms()) is None or self.cluster.has_disk_fault:
            return FIRST_SAMPLE_S
        now_s, samples = now_ms // 1000, self.space_samples
        if samples and 0 <= (age_s := now_s - samples[-1].at) < HOUR_S:
            return HOUR_S - age_s
        try:
            if (space := self._measure(now_s)).is_complete:
                sample = space.sample._replace(layout=MOVING) if self._is_moving(space.sample) else space.sample
                self.space_samples = capacity_trend.with_sample(samples, sample)
                self.local.run(CAPACITY.save, self.config().node.data_dir, self.space_samples)
        except errors.P2pfsError as error:
            log.warning("cannot record the capacity trend; trying again in an hour: %s", error)
        return HOUR_S

    @handles(console_verbs.USAGE)
    def cluster_usage(self, session: Session, request: None) -> ClusterUsage:
        """Return the totals, the space now, its history and the forecast."""
        space = self._measure(self.clock.now_ms() // 1000)
        history = capacity_trend.timeline(self.space_samples, space.sample.at)
        forecast = capacity_trend.forecast(history, space.sample) if space.is_complete else Forecast("incomplete")
        return ClusterUsage(
            *self._bucket_totals(), space.fits_bytes, space.policy.title, space.held_bytes, space.sample, history,
            forecast,
        )

    def _measure(self, now_s: int) -> _Space:
        room, cluster = self.space.cluster_capacity(should_recount=False), self.cluster
        has_parity = room.parity and room.parity.survives
        policy = self.policies.default_policy() if has_parity else Redundancy.of_replicas(room.copies)
        disks = room.disks or []
        layout = sorted(it.id for it in cluster.members()), sorted(it.id for it in disks), tuple(policy)
        used = max(0, room.used - (room.temporary or 0))
        usable = used + round(room.fits * policy.overhead)
        is_complete = not (
            cluster.is_undiscovered or any(
                it.fault for it in cluster.members()
            ) or any(it.is_unreadable for it in disks)
            or any(it.held is None for it in room.members)  # it did not respond
        )
        inodes = round((room.inode_level or 0) * capacity_trend.ALL_INODES)
        sample = SpaceSample(now_s, used, usable, 1 + xxhash.xxh32_intdigest(ascii(layout).encode()), inodes)
        return _Space(sample, policy, room.fits, room.held, is_complete)

    def _is_moving(self, sample: SpaceSample) -> bool:
        summary = self.health.cluster_health()
        return (
            summary.health.left_bytes + summary.conversions.pending_bytes > MOVING_SHARE * sample.used_bytes
            or any(it.pending_shards or not it.is_done_once for it in summary.reports.values())
            or any(it.drains for it in self.cluster.members()) or not self.local.usage().is_exact
        )

    def _bucket_totals(self) -> tuple[int | None, int | None, int | None]:
        try:
            groups = self.raft_node.read(LedgerReader.usage_by_bucket).items()
        except errors.P2pfsError as error:  # `status` reports it, and the space is still of use
            log.debug("cannot count the objects: %s", error)
            return None, None, None
        return (
            sum(rows for (kind, _), (rows, _) in groups if kind == BUCKET),
            sum(rows for (kind, _), (rows, _) in groups if kind == OBJECT),
            sum(size for (kind, _), (_, size) in groups if kind in (OBJECT, VERSION, PART)),
        )


@dataclass(eq=False)
class HistoryRecorder(Worker):
    """Saves `history` after each event."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    disk_manager: DiskManager
    scrub: Scrub

    def __post_init__(self) -> None:
        super().__init__("history")
        self._changed = green.Signal()
        self.history = History(self.local.run(HISTORY.load, self.config().node.data_dir), self._changed.notify)
        self._saved = self.history.events
        self._add_loop("record", self._step, wakes_on=[self._changed])

    def _step(self) -> green.Idle:
        self.note_scrub()
        if (events := self.history.events) is not self._saved and not self.cluster.has_disk_fault:
            try:
                self.local.run(HISTORY.save, self.config().node.data_dir, events)
                self._saved = events
            except errors.P2pfsError as error:  # a full or failing disk is what the events may be about
                log.debug("cannot save the history: %s", error)
        return green.Idle()

    def note_scrub(self) -> None:
        """Bring the scrub's events up to date."""
        state = self.scrub.state()
        has_absent_disks = bool(self.disk_manager.disks.unavailable())
        self.history.note_scrub(time.time(), since_boot_s(), state.oldest_s, state.bad_blocks, has_absent_disks)

    @handles(console_verbs.HISTORY)
    def list_events(self, session: Session, request: None) -> Events:
        """Return this node's last events."""
        self.note_scrub()
        return Events(self.history.events)


# --- record files --------------------------------------------------------------------------------------
# The files behind the console's chart and history: one record per line, each with a checksum.
#
# Nothing else depends on them, so damage costs the lines that it hits and is no error.


@dataclass(frozen=True)
class RecordFile[T]:
    """A file in the data directory."""

    name: str
    record: type[T]
    max_bytes: int

    def parse(self, data: bytes) -> list[T]:
        """Decode the intact lines."""
        records = []
        for line in filter(has_valid_checksum, data.splitlines()):
            with contextlib.suppress(errors.ProtocolError):  # a later version's line
                records.append(wire.decode_body(self.record, line))
        return records

    def load(self, data_dir: Path) -> list[T]:
        """Return the records that can be read."""
        try:
            return self.parse(read_file(data_dir / self.name, self.max_bytes) or b"")
        except OSError as error:
            log.warning("cannot read %s: %s; it starts anew", data_dir / self.name, error.strerror)
            return []

    def save(self, data_dir: Path, records: Iterable[T]) -> None:
        """Replace the file, unless the directory is an empty mount point. Raises NoSpace, Busy, Refused."""
        if is_data_dir(data_dir):
            lines = (add_checksum(wire.dump_json(encode(it))) + b"\n" for it in records)
            write_atomically(data_dir / self.name, b"".join(lines))


CAPACITY = RecordFile("capacity.jsonl", SpaceSample, 128 * 1024)
HISTORY = RecordFile("history.jsonl", Event, 1024 * 1024)


# --- traffic -------------------------------------------------------------------------------------------
# Samples client read and write traffic every few seconds, and keeps one hour of history.

WRITE_VERBS = {"STORE", "IMPORT", "UPLOAD", "WRITEOBJECTS"}
READ_VERBS = {
    "READ", "READS", "READOBJECTS", "READLEAVES", "SENDLEAVES", "FETCH", "SEND", "RESOLVE", "BLOCK", "EXPORT",
    "READPLAIN",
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
