"""For the tests on greenlets: their many catalogs take no room on the disk, which is most of the work of opening one.

That it is taken, and what for, is shown by tests/unit/store/meta/test_catalog.py and tests/fault/test_full_catalog.py.
"""

from __future__ import annotations

import pytest

from p2pfs.store.meta import catalog_schema


@pytest.fixture(autouse=True)
def no_room_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of the file and its log."""
    monkeypatch.setattr(catalog_schema, "reserve_space", lambda db, path: None)
