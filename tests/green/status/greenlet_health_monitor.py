"""Tests that a fault is logged once when it begins and once when it is resolved."""

from __future__ import annotations

import logging
from unittest.mock import Mock

import pytest

from p2pfs.node.status.health_monitor import HealthMonitor


def test_a_fault_is_logged_once_whatever_its_amounts(caplog: pytest.LogCaptureFixture) -> None:
    monitor = HealthMonitor(Mock())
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
