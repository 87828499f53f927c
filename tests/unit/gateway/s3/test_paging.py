"""Tests that pages equal a naive listing and need few queries."""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.paging import ListRequest, Page, page, parse_list_v1, parse_list_v2, parse_list_versions, token


class Row(NamedTuple):
    key: str


class Catalog:
    """A fake row source that sorts keys by their bytes, as the database does."""

    def __init__(self, keys: set[str]) -> None:
        self.keys = sorted(key.encode() for key in keys)
        self.questions = self.rows = 0

    def after(self, key: str, limit: int) -> list[Row]:
        self.questions += 1
        at = bisect_right(self.keys, key.encode())
        self.rows += len(self.keys[at : at + limit])
        return [Row(found.decode()) for found in self.keys[at : at + limit]]


def naive(keys: set[str], wish: ListRequest) -> tuple[list[str], bool]:
    """Return a page's entries in order, and whether more follow."""
    entries = set()
    for key in keys:
        if key.startswith(wish.prefix):
            head, found, _ = key[len(wish.prefix) :].partition(wish.delimiter or "\0none")
            entries.add(wish.prefix + head + found)
    after = sorted((entry for entry in entries if entry.encode() > wish.marker.encode()), key=str.encode)
    return after[: wish.max_entries], len(after) > wish.max_entries > 0


def entries_of(found: Page[Row]) -> list[str]:
    return sorted([row.key for row in found.rows] + found.prefixes)


LETTERS = "a/\x01\x7f\ud7ff\ue000\uffff\U00010000\U0010ffff"
TEXT = st.text(LETTERS, max_size=4)
KEYS = st.sets(st.text(LETTERS, min_size=1, max_size=6), max_size=30)


@given(KEYS, st.builds(ListRequest, TEXT, st.sampled_from(["", "/", "a", "a/"]), TEXT, st.integers(0, 5)))
@example({"a/b", "a/c", "b"}, ListRequest("", "/", "a/b"))
@example({"\0", "a\0", "a\0b"}, ListRequest("a\0"))
def test_a_page_is_that_of_a_naive_listing(keys: set[str], wish: ListRequest) -> None:
    catalog = Catalog(keys)
    found = page(catalog.after, wish)
    assert (entries_of(found), found.is_truncated) == naive(keys, wish)
    assert catalog.questions <= len(found.prefixes) + 2


@given(KEYS, TEXT, st.sampled_from(["", "/"]), st.integers(1, 5))
def test_all_pages_are_the_whole(keys: set[str], prefix: str, delimiter: str, size: int) -> None:
    wish = ListRequest(prefix, delimiter, "", size)
    entries: list[str] = []
    while True:
        found = page(Catalog(keys).after, wish)
        entries += entries_of(found)
        if not found.is_truncated:
            break
        wish = parse_list_v2({"continuation-token": token(found.next_marker), "prefix": prefix, "delimiter": delimiter,
                        "max-keys": str(size)})
    assert entries == naive(keys, ListRequest(prefix, delimiter))[0]


def test_a_large_common_prefix_costs_one_question() -> None:
    catalog = Catalog({f"{folder}/{number:05}" for folder in "abc" for number in range(5000)} | {"d"})
    found = page(catalog.after, ListRequest(delimiter="/"))
    assert (found.prefixes, [row.key for row in found.rows]) == (["a/", "b/", "c/"], ["d"])
    assert catalog.questions == 4


@pytest.mark.parametrize(
    "wish",
    [ListRequest(delimiter="/"), ListRequest("07/0001"), ListRequest("07/", "/"), ListRequest("none"), ListRequest()],
)
@pytest.mark.parametrize("each", [1, 5, 16, 17, 1500])
def test_a_page_reads_rows_in_proportion_to_its_entries(wish: ListRequest, each: int) -> None:
    keys = {f"{folder:02}/{number:04}" for folder in range(40) for number in range(each)}
    catalog = Catalog(keys)
    found = page(catalog.after, wish)
    assert (entries_of(found), found.is_truncated) == naive(keys, wish)
    assert catalog.rows <= 16 * (len(entries_of(found)) + 1)
    assert catalog.questions <= len(found.prefixes) + 3


def test_a_key_is_looked_for_with_one_question() -> None:
    """The Docker registry looks up keys this way."""
    catalog = Catalog({f"key{number}" for number in range(50)})
    assert [row.key for row in page(catalog.after, ListRequest("key7", max_entries=1)).rows] == ["key7"]
    assert catalog.questions == 1


def test_what_requests_ask_for() -> None:
    assert parse_list_v1({"marker": "m", "prefix": "p", "delimiter": "/", "max-keys": "5000"}) == ListRequest(
        "p", "/", "m", 1000
    )
    assert parse_list_v2({"start-after": "s", "max-keys": "0"}) == ListRequest("", "", "s", 0)
    assert parse_list_v2({"start-after": "s", "continuation-token": token("ü/")}).marker == "ü/"
    assert parse_list_v2({"start-after": "s", "continuation-token": ""}).marker == "s"
    assert parse_list_versions({"key-marker": "k", "version-id-marker": "null"}).marker == "k"


@pytest.mark.parametrize("query", [
    {"max-keys": "-1"}, {"max-keys": "many"}, {"max-keys": "²"},
    {"continuation-token": "bWFkZSB1cA=="}, {"continuation-token": "é"}, {"continuation-token": token("a")[:-4]},
])
def test_what_cannot_be_request_for(query: dict[str, str]) -> None:
    with pytest.raises(S3Error, match="InvalidArgument"):
        parse_list_v2(query)


def test_a_version_marker_needs_a_key_marker() -> None:
    with pytest.raises(S3Error, match="InvalidArgument"):
        parse_list_versions({"version-id-marker": "null"})
