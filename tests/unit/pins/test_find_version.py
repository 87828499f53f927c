"""Tests short CIDs and dates against a real catalog."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, DAG_JSON, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.pins import find_version as module
from p2pfs.pins.find_version import find_version

DAY_S = 86400


def pin(number: int, name: str, created: int = 0) -> Pin:
    codec, version = [(RAW, 1), (DAG_PB, 1), (DAG_JSON, 1), (DAG_PB, 0)][number % 4]
    cid = CID(codec, multihash(SHA2_256, b"%d" % number), version)
    return Pin(cid, name, 1, None, 1, 1, created, number + 1, "0" * 32)


MANY = [pin(number, f"n{number}") for number in range(100, 200)]
DATED = [pin(0, "a", 100), pin(1, "a", DAY_S + 100), pin(2, "a", DAY_S + 7200), pin(3, "b@1970-01-01T000140Z", 100)]


@pytest.fixture
def catalog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(module, "SCAN_STEP", 7)
    real = Catalog(tmp_path / "catalog")
    real.merge(MANY + DATED)
    yield SimpleNamespace(catalog=real, run=lambda job, *args: job(*args))
    real.close()


def test_every_kind_of_cid_is_found_in_every_short_form(catalog: Any) -> None:
    for number, it in enumerate(MANY):
        text = str(it.cid)
        for short in (f"{text[:4]}\u2026{text[-6:]}", f"{text[:4]}...{text[-6:]}", text[: 16 + number % 8], text[:-1]):
            assert find_version(catalog, f"{short}/x/y") == (it.cid, None, "x/y")


def test_an_ambiguous_prefix_lists_candidates_and_a_removed_name_wins(catalog: Any) -> None:
    with pytest.raises(errors.UsageError, match=r"several CIDs.*(\n  bafkreia.*){2}"):
        find_version(catalog, "bafkreia")
    prefix = str(MANY[0].cid)[:20]
    catalog.catalog.merge([pin(9, prefix)._replace(removed=True)])
    assert find_version(catalog, prefix) is None


def test_a_removal_needs_a_prefix_that_does_not_match_by_chance(catalog: Any) -> None:
    cid = MANY[0].cid
    assert find_version(catalog, str(cid)[:12]) == (cid, None, "")
    with pytest.raises(errors.UsageError, match=f"too short.*\n  {cid}"):
        find_version(catalog, str(cid)[:12], is_exact=True)
    for short in (str(cid)[:13], f"bafk...{str(cid)[-6:]}"):
        assert find_version(catalog, short, is_exact=True) == (cid, None, "")


@pytest.mark.trouble
@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("name", ["a@1969-12-31", "a@1970-01-01/log", "a@1969-12-31T10:15:00Z"])
def test_a_date_is_no_version_where_names_have_dates(catalog: Any, name: str, is_removed: bool) -> None:
    catalog.catalog.merge([pin(5, "a@1st"), pin(6, "ab@1970-01-01")])
    assert find_version(catalog, "a@1970-01-01Z", is_exact=True)
    catalog.catalog.merge([pin(7, name)._replace(removed=is_removed)])
    for ref in ("a@1970-01-01", "a@1970-01-01Z", "a@1970-01-01/*"):
        assert find_version(catalog, ref, is_exact=True) is None


def test_a_long_search_is_refused(catalog: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_SCANNED", 7)
    with pytest.raises(errors.Refused):
        find_version(catalog, "bafk...aaaaaa")


@pytest.mark.trouble
@pytest.mark.parametrize(("ref", "number"), [
    ("a@1970-01-01Z", 0), ("a@1970-01-02Z", 2), ("a@1970-01-02T00:01Z", 1), ("a@1970-01-02T00:01:39Z", 0),
    ("a@1970-01-01-01:00", 1), ("a@1970-01-02 02:30+01:00", 1), ("b@1999-01-01Z", 3),
])
def test_a_date_means_the_newest_version_then(catalog: Any, ref: str, number: int) -> None:
    assert find_version(catalog, ref) == (DATED[number].cid, DATED[number], "")


@pytest.mark.parametrize(("ref", "message"), [
    ("a@1970-01-02Z", "several versions"), ("a@1970-01-03Z", "just then"), ("a@1970-01-01T00:00Z", "that old"),
    ("a@1970-02-30Z", "no such date"), ("a@1970-01-01", "time zone"),
])
def test_a_removal_needs_one_version_of_that_date(catalog: Any, ref: str, message: str) -> None:
    with pytest.raises(errors.P2pfsError, match=message):
        find_version(catalog, ref, is_exact=True)


def test_snapshots(catalog: Any) -> None:
    assert find_version(catalog, "b@1970-01-01T000141Z") is None
    catalog.catalog.merge([pin(4, "b")])
    with pytest.raises(errors.UsageError, match="a name and a snapshot"):
        find_version(catalog, "b@1999-01-01Z")
