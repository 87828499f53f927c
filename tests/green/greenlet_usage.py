"""Tests what a node records for the console's first page: its space and its users' requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfs import errors, metrics
from p2pfs.health import record_file
from p2pfs.health.capacity_trend import HOUR_S, MOVING
from p2pfs.health.traffic_samples import TrafficLog
from p2pfs.node.node import Node
from p2pfs.node.services import Services
from p2pfs.node.status import capacity, usage
from p2pfs.node.status.health import node_health
from tests.green.own_node import new_node, until


def settled_node(folder: Path) -> Node:
    node = new_node(folder)
    until(lambda: node.services.clock.confirmed_ms() and node_health(node.services).is_done_once)
    return node


@pytest.fixture
def services(tmp_path: Path) -> Iterator[Services]:
    node = settled_node(tmp_path)
    yield node.services
    node.stop()


def record(services: Services) -> float:
    return next(it for it in services.workers if isinstance(it, usage.CapacityRecorder)).record()


def test_a_restart_keeps_the_history_and_adds_no_sample(tmp_path: Path) -> None:
    histories = []
    for _ in range(2):
        node = settled_node(tmp_path)
        try:
            histories.append(usage.cluster_usage(node.services).history)
            record(node.services)
            histories.append(list(node.services.space_samples))
        finally:
            node.stop()
    (sample,) = histories[1]
    assert histories == [[], [sample], [sample], [sample]] and sample.layout != MOVING and sample.usable_bytes


def test_a_full_disk_keeps_the_sample_in_memory(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise errors.NoSpace("the disk is full")

    monkeypatch.setattr(record_file, "write_atomically", refuse)
    assert record(services) == HOUR_S and len(services.space_samples) == 1


def test_nothing_is_recorded_at_an_unconfirmed_time(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services.clock, "confirmed_ms", lambda: None)
    assert record(services) < HOUR_S and not services.space_samples


def test_nothing_is_recorded_without_a_members_report(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "_all_capacities", lambda *_: ({}, set()))
    record(services)
    assert not services.space_samples and usage.cluster_usage(services).forecast.state == "incomplete"


def test_a_sample_during_rebalancing_is_marked(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(services.disk_manager), "pending_shards", 7)
    record(services)
    assert [it.layout for it in services.space_samples] == [MOVING]


def test_polling_and_health_checks_are_not_requests() -> None:
    log = TrafficLog()
    for request in (
        "ipfs GET 200", "website GET 404", "share GET 403", "s3 PUT 503", "api PUT 201",
        "api GET 200", "events GET 200", "pages GET 401", "health GET 503", "metrics GET 200",
    ):
        metrics.HTTP_REQUESTS.labels(*request.split()).inc()
    for operation in ("PutObject", "HealthCheck"):
        metrics.S3_TRAFFIC[operation, "503", ""].observe(0.1)
    log._sample()
    assert [(it.http_requests, it.http_refused, it.http_failed) for it in log.samples()] == [(5, 2, 1)]
