"""Fixtures shared by the fault tests."""

import math

import pytest


@pytest.fixture
def without_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sync each block of a batch separately, as when the write-ahead log is full. `test_wal.py` covers the log."""
    monkeypatch.setattr("p2pfs.store.blocks.disk_store.MIN_BLOCKS", math.inf)
