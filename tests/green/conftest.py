"""Disables disk space reservation for the many catalogs of these tests, since it dominates the time to open one.

Reservation is covered by tests/unit/catalog/test_catalog.py and tests/fault/test_full_catalog.py.
"""

import pytest

from p2pfs.catalog import schema


@pytest.fixture(autouse=True)
def no_room_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reserve no space for the database file or its log."""
    monkeypatch.setattr(schema, "reserve_space", lambda db, path: None)
