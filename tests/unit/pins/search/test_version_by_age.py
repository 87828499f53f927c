"""Tests `NAME@3w` against a real catalog, on a clock that the test sets."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.pins.find_version import find_version
from p2pfs.pins.search import version_by_age

DAY_S = 86400


def pin(number: int, name: str, created: int = 0) -> Pin:
    cid = CID(RAW, multihash(SHA2_256, b"%d" % number))
    return Pin(cid, name, 1, None, 1, 1, created, number + 1, "0" * 32)


NOW_S = 100 * DAY_S
MONTH_OLD, WEEK_OLD, HOUR_OLD = (
    pin(number, "work", NOW_S - age_s) for number, age_s in enumerate((30 * DAY_S, 7 * DAY_S, 3600))
)


@pytest.fixture
def catalog(tmp_path: Path) -> Iterator[Any]:
    real = Catalog(tmp_path / "catalog")
    real.merge([MONTH_OLD, WEEK_OLD, HOUR_OLD])
    yield SimpleNamespace(catalog=real, run=lambda job, *args: job(*args), now_ms=lambda: NOW_S * 1000)
    real.close()


def test_an_age_means_the_newest_version_that_long_ago(catalog: Any) -> None:
    expected = {
        "3w": MONTH_OLD, "7.5d": MONTH_OLD, "1w": WEEK_OLD, "2d": WEEK_OLD, "90m": WEEK_OLD, "3601s": WEEK_OLD,
        "60min": HOUR_OLD, "1 h": HOUR_OLD, "500ms": HOUR_OLD, "0s": HOUR_OLD,
    }
    for age, version in expected.items():
        assert find_version(catalog, f"work@{age}/a/b.md") == (version.cid, version, "/a/b.md"), age


def test_other_text_is_no_age(catalog: Any) -> None:
    for ref in ("work@3", "work@3M", "work@-3d", "work@3wx", "@3w", "other@3w", "w\udcff@3w"):
        assert find_version(catalog, ref) is None, ref


def test_an_age_before_the_first_version_is_refused(catalog: Any) -> None:
    for ref in ("work@31d", "work@5000w"):  # the second is before 1970
        with pytest.raises(errors.NotFound, match="no version is that old"):
            find_version(catalog, ref)
    with pytest.raises(errors.UsageError, match="too large"):
        find_version(catalog, "work@99999w")


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("name", ["work@2d", "work@5m", "work@5m/log"])
def test_an_age_is_no_version_where_names_have_ages(
    catalog: Any, monkeypatch: pytest.MonkeyPatch, name: str, is_removed: bool
) -> None:
    monkeypatch.setattr(version_by_age, "PAGE", 1)
    catalog.catalog.merge([pin(5, "work@1st"), pin(6, "work@1970-01-01"), pin(7, "works@2d")])
    assert find_version(catalog, "work@2d")
    catalog.catalog.merge([pin(8, name)._replace(removed=is_removed)])
    assert find_version(catalog, "work@2d") is None


def test_a_name_may_contain_what_looks_like_an_age_or_a_date(catalog: Any) -> None:
    logo = pin(5, "icons@2d/logo", DAY_S)
    catalog.catalog.merge([logo, pin(6, "icons", DAY_S)])
    for ref in ("icons@2d/logo@3w", "icons@2d/logo@1970-02-01Z"):
        assert find_version(catalog, ref) == (logo.cid, logo, "")
    for path in ("/notes@1d", "/notes@2026-12-24"):
        assert find_version(catalog, f"work@3w{path}") == (MONTH_OLD.cid, MONTH_OLD, path)


@pytest.mark.parametrize("age", ["3w", "30d"])  # the second is the very second of the version
def test_a_removal_is_refused_with_the_id_to_give(catalog: Any, age: str) -> None:
    exact = f"work@{MONTH_OLD.version_id}"
    with pytest.raises(errors.UsageError, match=f"if this were repeated.*{exact}"):
        find_version(catalog, f"work@{age}", is_exact=True)
    assert find_version(catalog, exact, is_exact=True) == (MONTH_OLD.cid, MONTH_OLD, "")
