"""Tests when the client adds its time zone to `NAME@DATE`."""

import pytest

from p2pfs import Client, errors
from p2pfs.formats.version_refs import NEEDS_ZONE

REF = "db@2026-12-24"


@pytest.mark.parametrize(("error", "is_date"), [
    (errors.UsageError(NEEDS_ZONE), True), (errors.Corrupt("damaged"), False), (errors.Unsupported("codec"), False),
])
def test_only_a_date_gets_a_zone(monkeypatch: pytest.MonkeyPatch, error: Exception, is_date: bool) -> None:
    def resolve(*_: object) -> None:
        raise error

    monkeypatch.setattr(Client, "_root", resolve)
    assert (Client.__new__(Client).with_time_zone(REF) != REF) == is_date
