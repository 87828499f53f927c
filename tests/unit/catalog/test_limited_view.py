"""A limited reader answers as a catalog would that had only its names, and does not read the others."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pfs.catalog import limited_view
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.limited_view import LimitedReader
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.search import PinSearch
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.protocol.limits import Limit

LIMIT = Limit.of(["a-b/c", "it's"], ["a"])
NAMES = ["", "a", "a b", "a-b", "a-b/c", "a-b/c/d", "a-b/cd", "a/", "a/x", "a/y/z", "a0", "it's/x", "b/a/x"]
OTHERS = [f"a-b/b{it}" for it in range(500)]


def pin(number: int, name: str) -> Pin:
    cid = CID(RAW, b"\x12\x20" + bytes([number % 5]) * 32)
    return Pin(cid, name, 1, f"{number % 5:064}", 1, 1, number, 1 + number // 2, "origin", removed=number % 7 == 6)


@pytest.fixture
def catalogs(tmp_path: Path) -> Iterator[tuple[Catalog, Catalog]]:
    """The whole catalog, and one with only the names within the limit."""
    pins = [pin(*it) for it in enumerate(NAMES * 3 + OTHERS)]
    with closing(Catalog(tmp_path / "whole")) as whole, closing(Catalog(tmp_path / "part")) as part:
        whole.merge(pins)
        part.merge([it for it in pins if LIMIT.may_read(it.name)])
        yield whole, part


def answers(reader: PinSearch) -> list[object]:
    found: list[object] = [reader.list_removed_names(0, None, 99), reader.find_sha256(f"{3:064}")]
    after = None
    while page := reader.pins(after, 4):
        found += page, reader.list_names(after, 4), reader.find_cid((after := page[-1]).cid)
    for name in [*NAMES, "i", "a-"]:
        found += reader.find_name(name), reader.named(name), reader.is_known_name(name)
        found += (ask(name, count) for ask in (reader.names_from, reader.names_with_prefix) for count in (2, 99))
    return found


@pytest.mark.parametrize("max_sorted", [2, 99])
def test_it_has_only_its_names(
    catalogs: tuple[Catalog, Catalog], max_sorted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limited_view, "MAX_SORTED", max_sorted)
    whole, part = catalogs
    assert answers(LimitedReader(whole, LIMIT.readable)) == answers(part) != answers(whole)


def test_listings_do_not_pass_the_other_pins(catalogs: tuple[Catalog, Catalog]) -> None:
    whole, steps = catalogs[0], list[None]()
    reader = LimitedReader(whole, ("it's/",))
    whole._db.set_progress_handler(lambda: steps.append(None), 1)
    for ask in (reader.pins, lambda: reader.list_names(None, 9), lambda: reader.names_with_prefix("", 9)):
        steps.clear()
        assert ask()
        assert len(steps) < 2 * len(OTHERS)
