"""Tests that the concatenated pages of a version listing equal a naive listing."""

import contextlib
from collections.abc import Iterator
from typing import Any, cast
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.buckets.rows import Object
from p2pfs.gateway.s3.handlers import list_objects
from tests.unit.gateway.buckets.local_node import BUCKET, LocalNode

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with contextlib.closing(LocalNode(tmp_path_factory.mktemp("list"), versioning="Enabled")) as node:
        yield node


def fill(node: LocalNode, counts: dict[str, int]) -> dict[str, list[Object]]:
    """Give each key this number of versions. The oldest is the null version, and every third a delete marker."""
    by_key = {
        key: [Object(key, 1, 0, id, cid="c" if id % 3 else "", is_null=id == 1) for id in range(count, 0, -1)]
        for key, count in counts.items()
    }
    node.replace_rows([
        (it.row_key(BUCKET) if it is versions[0] and it.cid else it.version_row_key(BUCKET), it.value())
        for versions in by_key.values() for it in versions
    ])
    return by_key


def list_page(node: LocalNode, **query: str) -> ElementTree.Element:
    request = node.request("GET", {name.replace("_", "-"): text for name, text in query.items()})
    return ElementTree.fromstring(cast(bytes, list_objects.versions(request).content))


def page_entries(page: ElementTree.Element) -> list[tuple[str, ...]]:
    return [
        tuple(item.findtext(NS + name, "") for name in ("Key", "VersionId", "IsLatest", "Prefix"))
        for item in page if item.tag in (NS + "Version", NS + "DeleteMarker", NS + "CommonPrefixes")
    ]


KEYS = st.dictionaries(st.text("a/b", min_size=1, max_size=3), st.integers(1, 7), max_size=8)


@pytest.mark.trouble
@given(KEYS, st.integers(1, 5), st.sampled_from(["", "/"]), st.sampled_from(["", "a", "a/"]))
def test_pages_cover_all_versions(
    node: LocalNode, counts: dict[str, int], most: int, delimiter: str, prefix: str
) -> None:
    by_key, listed = fill(node, counts), []
    params: dict[str, Any] = {"delimiter": delimiter, "prefix": prefix, "max_keys": str(most)}
    while True:
        page = list_page(node, **params)
        entries = page_entries(page)
        assert len(entries) <= most
        listed += entries
        if page.findtext(NS + "IsTruncated") == "false":
            break
        assert len(entries) == most
        params["key_marker"] = page.findtext(NS + "NextKeyMarker")
        params["version_id_marker"] = page.findtext(NS + "NextVersionIdMarker", "")
        assert params["version_id_marker"] or params["key_marker"].endswith("/"), "boto3 takes none for an error"
    expected, prefixes = [], set()
    for key in sorted(counts):
        if not key.startswith(prefix):
            continue
        head, slash, _ = key[len(prefix):].partition("/")
        if delimiter and slash:
            prefixes.add(("", "", "", prefix + head + slash))
        else:
            ids = [it.version_id for it in by_key[key]]
            expected += [(key, id, "true" if not number else "false", "") for number, id in enumerate(ids)]
    assert sorted(listed) == sorted([*expected, *prefixes])
    assert [it for it in listed if it[0]] == expected, "in order"


def test_resume_after_null_version_or_key_marker(node: LocalNode) -> None:
    fill(node, {"a": 3, "b": 1})
    assert [it[:2] for it in page_entries(list_page(node, key_marker="a", version_id_marker="null"))] == [("b", "null")]
    assert [it[0] for it in page_entries(list_page(node, key_marker="a"))] == ["b"]


@pytest.mark.trouble
def test_a_page_costs_a_page(node: LocalNode) -> None:
    fill(node, {f"{number:02}/k": 40 for number in range(60)})
    for query, most in (
        ({}, 110), ({"key_marker": "07/k", "version_id_marker": f"{9:016x}"}, 110), ({"prefix": "07/"}, 50),
        ({"delimiter": "/"}, 51 * 35),
    ):
        node.reader.rows_read = 0
        assert len(page_entries(list_page(node, max_keys="50", **query))) >= 40
        assert node.reader.rows_read <= most
