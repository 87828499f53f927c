"""Records what the console shows of the past: the space of the cluster, and the events of this node."""

from __future__ import annotations

import logging
import time
from typing import NamedTuple

import xxhash

from p2pfs import errors, green
from p2pfs.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.disk_report import DiskReport
from p2pfs.formats.redundancy import Redundancy
from p2pfs.health import capacity_trend
from p2pfs.health.capacity_trend import HOUR_S, MOVING, ClusterUsage, Forecast, SpaceSample
from p2pfs.health.history import History
from p2pfs.health.record_file import CAPACITY, HISTORY
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.node.services import Services
from p2pfs.node.status.capacity import cluster_capacity
from p2pfs.node.status.health import cluster_health
from p2pfs.node.status.parity import default_policy
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

USAGE = "usage"
"""The scope of ROOM that asks for `cluster_usage`."""
FIRST_SAMPLE_S = 300.0
"""By then the members have found each other, and the disks are open."""
MOVING_SHARE = 0.001
"""A busy cluster always has a few blocks on their way. Up to this share of the used space, it counts as settled."""


class _Space(NamedTuple):
    sample: SpaceSample
    policy: Redundancy
    fits_bytes: int
    held_bytes: int
    is_complete: bool
    """Whether every member and disk is counted."""


class CapacityRecorder(Worker):
    """Keeps `services.space_samples`. Each node has its own history of the whole cluster, so none needs a leader."""

    def __init__(self, services: Services) -> None:
        super().__init__("capacity")
        self._services = services
        services.space_samples = services.local.run(CAPACITY.load, services.config.node.data_dir)
        self._add_loop("record", self.record, delay_s=FIRST_SAMPLE_S)

    def record(self) -> float:
        """Take a sample if one is due, and return the seconds until the next."""
        services = self._services
        if (now_ms := services.clock.confirmed_ms()) is None or services.cluster.has_disk_fault:
            return FIRST_SAMPLE_S
        now_s, samples = now_ms // 1000, services.space_samples
        if samples and 0 <= (age_s := now_s - samples[-1].at) < HOUR_S:
            return HOUR_S - age_s
        try:
            if (space := _measure(services, now_s)).is_complete:
                sample = space.sample._replace(layout=MOVING) if _is_moving(services, space.sample) else space.sample
                services.space_samples = capacity_trend.with_sample(samples, sample)
                services.local.run(CAPACITY.save, services.config.node.data_dir, services.space_samples)
        except errors.P2pfsError as error:
            log.warning("cannot record the capacity trend; trying again in an hour: %s", error)
        return HOUR_S


def cluster_usage(services: Services) -> ClusterUsage:
    """Return the totals, the space now, its history and the forecast."""
    space = _measure(services, services.clock.now_ms() // 1000)
    history = capacity_trend.timeline(services.space_samples, space.sample.at)
    forecast = capacity_trend.forecast(history, space.sample) if space.is_complete else Forecast("incomplete")
    return ClusterUsage(
        *_bucket_totals(services), space.fits_bytes, space.policy.title, space.held_bytes, space.sample, history,
        forecast,
    )


def _measure(services: Services, now_s: int) -> _Space:
    room, cluster = cluster_capacity(services, should_recount=False), services.cluster
    has_parity = room.get("parity", {}).get("survives")
    policy = default_policy(services) if has_parity else Redundancy.of_replicas(room["copies"])
    disks = [DiskReport(**it) for it in room["disks"]]
    layout = sorted(it.id for it in cluster.members()), sorted(it.id for it in disks), tuple(policy)
    used = max(0, room["used"] - room["temporary"])
    usable = used + round(room["fits"] * policy.overhead)
    is_complete = not (
        cluster.is_undiscovered or any(it.fault for it in cluster.members()) or any(it.is_unreadable for it in disks)
        or any(it["held"] is None for it in room["members"])  # it did not respond
    )
    inodes = round(room["inode_level"] * capacity_trend.ALL_INODES)
    sample = SpaceSample(now_s, used, usable, 1 + xxhash.xxh32_intdigest(ascii(layout).encode()), inodes)
    return _Space(sample, policy, room["fits"], room["held"], is_complete)


def _is_moving(services: Services, sample: SpaceSample) -> bool:
    summary = cluster_health(services)
    return (
        summary.health.left_bytes + summary.conversions.bytes > MOVING_SHARE * sample.used_bytes
        or any(it.pending_shards or not it.is_done_once for it in summary.reports.values())
        or any(it.drains for it in services.cluster.members()) or not services.local.usage().is_exact
    )


def _bucket_totals(services: Services) -> tuple[int | None, int | None, int | None]:
    try:
        groups = services.raft_node.read(LedgerReader.usage_by_bucket).items()
    except errors.P2pfsError as error:  # `status` reports it, and the space is still of use
        log.debug("cannot count the objects: %s", error)
        return None, None, None
    return (
        sum(rows for (kind, _), (rows, _) in groups if kind == BUCKET),
        sum(rows for (kind, _), (rows, _) in groups if kind == OBJECT),
        sum(size for (kind, _), (_, size) in groups if kind in (OBJECT, VERSION, PART)),
    )


class HistoryRecorder(Worker):
    """Saves `services.history` after each event."""

    def __init__(self, services: Services) -> None:
        super().__init__("history")
        self._services = services
        self._changed = green.Signal()
        events = services.local.run(HISTORY.load, services.config.node.data_dir)
        services.history = History(events, self._changed.notify)
        self._saved = services.history.events
        self._add_loop("record", self._step, wakes_on=[self._changed])

    def _step(self) -> green.Idle:
        services = self._services
        note_scrub(services)
        if (events := services.history.events) is not self._saved and not services.cluster.has_disk_fault:
            try:
                services.local.run(HISTORY.save, services.config.node.data_dir, events)
                self._saved = events
            except errors.P2pfsError as error:  # a full or failing disk is what the events may be about
                log.debug("cannot save the history: %s", error)
        return green.Idle()


def note_scrub(services: Services) -> None:
    """Bring the scrub's events up to date."""
    state = services.scrub.state()
    has_absent_disks = bool(services.disk_manager.disks.unavailable())
    services.history.note_scrub(time.time(), since_boot_s(), state["oldest_s"], state["bad_blocks"], has_absent_disks)
