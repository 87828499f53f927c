"""Tests that pages equal a naive listing and need few queries."""

from bisect import bisect_left
from typing import NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs.gateway.s3.paging import (
    ListPage,
    ListRequest,
    encode_token,
    list_page,
    parse_list_v1,
    parse_list_v2,
    parse_list_versions,
)
from p2pfs.s3_formats.error_codes import S3Error


class FakeRow(NamedTuple):
    key: str


class FakeCatalog:
    """A fake row source that sorts keys by their bytes, as the database does."""

    def __init__(self, keys: set[str]) -> None:
        self.keys = sorted(key.encode() for key in keys)
        self.queries = self.rows = 0

    def fetch(self, key: str, limit: int) -> list[FakeRow]:
        self.queries += 1
        at = bisect_left(self.keys, key.encode())
        self.rows += len(self.keys[at : at + limit])
        return [FakeRow(raw.decode()) for raw in self.keys[at : at + limit]]


def naive(keys: set[str], wish: ListRequest) -> tuple[list[str], bool]:
    """Return a page's entries in order, and whether more follow."""
    entries = set()
    for key in keys:
        if key.startswith(wish.prefix) and key.startswith(wish.within):
            head, separator, _ = key[len(wish.prefix) :].partition(wish.delimiter or "\0none")
            entries.add(wish.prefix + head + separator)
    after = sorted((entry for entry in entries if entry.encode() > wish.marker.encode()), key=str.encode)
    return after[: wish.max_entries], len(after) > wish.max_entries > 0


def page_entries(result: ListPage[FakeRow]) -> list[str]:
    return sorted([row.key for row in result.rows] + result.prefixes)


LETTERS = "a/\x01\x7f\ud7ff\ue000\uffff\U00010000\U0010ffff"
TEXT = st.text(LETTERS, max_size=4)
KEYS = st.sets(st.text(LETTERS, min_size=1, max_size=6), max_size=30)


@given(KEYS, st.builds(ListRequest, TEXT, st.sampled_from(["", "/", "a", "a/"]), TEXT, st.integers(0, 5), TEXT))
@example({"a/b", "a/c", "b"}, ListRequest("", "/", "a/b"))
@example({"\0", "a\0", "a\0b"}, ListRequest("a\0"))
def test_a_page_is_that_of_a_naive_listing(keys: set[str], wish: ListRequest) -> None:
    catalog = FakeCatalog(keys)
    result = list_page(catalog.fetch, wish)
    assert (page_entries(result), result.is_truncated) == naive(keys, wish)
    assert catalog.queries <= len(result.prefixes) + 2


@given(KEYS, TEXT, st.sampled_from(["", "/"]), st.integers(1, 5))
def test_pages_cover_all_entries(keys: set[str], prefix: str, delimiter: str, size: int) -> None:
    wish = ListRequest(prefix, delimiter, "", size)
    entries: list[str] = []
    while True:
        result = list_page(FakeCatalog(keys).fetch, wish)
        entries += page_entries(result)
        if not result.is_truncated:
            break
        wish = parse_list_v2(
            {
                "continuation-token": encode_token(result.next_marker),
                "prefix": prefix,
                "delimiter": delimiter,
                "max-keys": str(size),
            }
        )
    assert entries == naive(keys, ListRequest(prefix, delimiter))[0]


def test_large_common_prefix_costs_one_query() -> None:
    catalog = FakeCatalog({f"{folder}/{number:05}" for folder in "abc" for number in range(5000)} | {"d"})
    result = list_page(catalog.fetch, ListRequest(delimiter="/"))
    assert (result.prefixes, [row.key for row in result.rows]) == (["a/", "b/", "c/"], ["d"])
    assert catalog.queries == 4


@pytest.mark.trouble
@pytest.mark.parametrize(
    "wish",
    [ListRequest(delimiter="/"), ListRequest("07/0001"), ListRequest("07/", "/"), ListRequest("none"), ListRequest()],
)
@pytest.mark.parametrize("each", [1, 5, 16, 17, 1500])
def test_a_page_reads_rows_in_proportion_to_its_entries(wish: ListRequest, each: int) -> None:
    keys = {f"{folder:02}/{number:04}" for folder in range(40) for number in range(each)}
    catalog = FakeCatalog(keys)
    result = list_page(catalog.fetch, wish)
    assert (page_entries(result), result.is_truncated) == naive(keys, wish)
    assert catalog.rows <= 16 * (len(page_entries(result)) + 1)
    assert catalog.queries <= len(result.prefixes) + 3


def test_key_lookup_costs_one_query() -> None:
    """The Docker registry looks up keys this way."""
    catalog = FakeCatalog({f"key{number}" for number in range(50)})
    assert [row.key for row in list_page(catalog.fetch, ListRequest("key7", max_entries=1)).rows] == ["key7"]
    assert catalog.queries == 1


def test_parse_parameters() -> None:
    assert parse_list_v1({"marker": "m", "prefix": "p", "delimiter": "/", "max-keys": "5000"}) == ListRequest(
        "p", "/", "m", 1000
    )
    assert parse_list_v2({"start-after": "s", "max-keys": "0"}) == ListRequest("", "", "s", 0)
    assert parse_list_v2({"start-after": "s", "continuation-token": encode_token("ü/")}).marker == "ü/"
    assert parse_list_v2({"start-after": "s", "continuation-token": ""}).marker == "s"
    assert parse_list_versions({"key-marker": "k", "version-id-marker": "null"}).marker == "k"


@pytest.mark.parametrize("query", [
    {"max-keys": "-1"}, {"max-keys": "many"}, {"max-keys": "²"},
    {"continuation-token": "bWFkZSB1cA=="}, {"continuation-token": "é"}, {"continuation-token": encode_token("a")[:-4]},
])
def test_invalid_parameters(query: dict[str, str]) -> None:
    with pytest.raises(S3Error, match="InvalidArgument"):
        parse_list_v2(query)


def test_a_version_marker_needs_a_key_marker() -> None:
    with pytest.raises(S3Error, match="InvalidArgument"):
        parse_list_versions({"version-id-marker": "null"})
