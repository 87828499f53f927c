"""What several files of tests here need."""

import math

import pytest


@pytest.fixture
def without_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each block of a batch gets its own sync, as while the log is full; `unit/store/test_recent.py` has the log."""
    monkeypatch.setattr("p2pfs.store.blocks.disk.MIN_BLOCKS", math.inf)
