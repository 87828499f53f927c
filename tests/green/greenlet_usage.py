"""Tests what a node records for the console's first page: its space and its users' requests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfs import errors, metrics
from p2pfs.health import recorders
from p2pfs.health.capacity_trend import HOUR_S, MOVING
from p2pfs.health.recorders import CapacityRecorder, TrafficLog
from p2pfs.node.node import Node
from tests.green.own_node import new_node, until


def audited_node(folder: Path) -> Node:
    node = new_node(folder)
    until(lambda: node.engine.clock.confirmed_ms() and node.subjects.health.node_health().is_done_once)
    return node


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[CapacityRecorder]:
    node = audited_node(tmp_path)
    yield node.subjects.capacity
    node.stop()


def test_a_restart_keeps_the_history_and_adds_no_sample(tmp_path: Path) -> None:
    histories = []
    for _ in range(2):
        node = audited_node(tmp_path)
        try:
            histories.append(node.subjects.capacity.cluster_usage(None, None).history)
            node.subjects.capacity.record()
            histories.append(list(node.subjects.capacity.space_samples))
        finally:
            node.stop()
    (sample,) = histories[1]
    assert histories == [[], [sample], [sample], [sample]] and sample.layout != MOVING and sample.usable_bytes


def test_a_full_disk_keeps_the_sample_in_memory(recorder: CapacityRecorder, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise errors.NoSpace("the disk is full")

    monkeypatch.setattr(recorders, "write_atomically", refuse)
    assert recorder.record() == HOUR_S and len(recorder.space_samples) == 1


def test_nothing_is_recorded_at_an_unconfirmed_time(
    recorder: CapacityRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder.clock, "confirmed_ms", lambda: None)
    assert recorder.record() < HOUR_S and not recorder.space_samples


def test_nothing_is_recorded_without_a_members_report(
    recorder: CapacityRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder.space, "_all_capacities", lambda *_: ({}, set()))
    recorder.record()
    assert not recorder.space_samples and recorder.cluster_usage(None, None).forecast.state == "incomplete"


def test_a_sample_during_rebalancing_is_marked(recorder: CapacityRecorder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(recorder.space.disk_manager), "pending_shards", 7)
    recorder.record()
    assert [it.layout for it in recorder.space_samples] == [MOVING]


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
