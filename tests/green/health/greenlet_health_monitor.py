"""Tests that a fault is logged once when it begins and once when it is resolved, and the repair of a catalog."""

import logging
from unittest.mock import Mock

import pytest

from p2pfs.health.fault_logger import HealthMonitor


def test_a_fault_is_logged_once_whatever_its_amounts(caplog: pytest.LogCaptureFixture) -> None:
    monitor = HealthMonitor(*[Mock()] * 7)
    with caplog.at_level(logging.INFO):
        for faults in (
            ["passing"], [], ["1 block (9 B) has one copy left", "node-1 is 59 s off"],
            ["2 blocks (1 KiB) have one copy left", "node-1 is 61 s off", "node-2 is 5 s off"],
            ["1,200 blocks (1.5 GiB) have one copy left", "node-1 is 1 m 2 s off", "node-2 is 5 s off"],
            ["node-1 is 1 s off", "node-2 is 5 s off"], ["node-1 is 1 s off", "node-2 is 5 s off"],
        ):
            monitor.log_changes(faults)
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("WARNING", "unhealthy: 2 blocks (1 KiB) have one copy left"),
        ("WARNING", "unhealthy: node-1 is 61 s off"),
        ("WARNING", "unhealthy: node-2 is 5 s off"),
        ("INFO", "resolved: 2 blocks (1 KiB) have one copy left"),
    ]


def test_an_incomplete_catalog_is_audited_again_ever_less_often() -> None:
    parts, incomplete, audits = Mock(), range(130), []
    monitor, peers = HealthMonitor(*[parts] * 7), [Mock()]
    parts.live_peers = lambda: peers
    for now in range(0, 300, 2):
        parts.local_problems.is_catalog_incomplete.return_value = now in incomplete
        parts.run = lambda now=now: audits.append(now)
        if now == 100:
            peers.append(Mock())
        monitor._recheck_catalog(now)
    assert audits == [0, 4, 12, 28, 60, 100, 104, 112, 128]
