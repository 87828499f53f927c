"""Tests that the concatenated pages of a version listing equal a naive listing."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.core.buckets import rows
from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.s3.handlers import list_versions
from p2pfs.gateway.s3.request import S3Request

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


class FakeBackend:
    """A fake backend with the given number of versions for each key. The oldest is the null version."""

    def __init__(self, counts: dict[str, int]) -> None:
        self.by_key = {
            key: [Object(key, 1, 0, id, cid="c" if id % 3 else "", is_null=id == 1) for id in range(count, 0, -1)]
            for key, count in counts.items()
        }

    def bucket(self, name: str) -> None:
        pass

    def row_source(self, kind: str, bucket: str) -> Callable[[str, int], list[Object]]:
        def fetch(key: str, limit: int) -> list[Object]:
            which = slice(1) if kind == rows.OBJECT else slice(1, None)
            return [it for name in sorted(self.by_key) if name >= key for it in self.by_key[name][which]][:limit]

        return fetch

    def versions(self, bucket: str, key: str, before: int = 1 << 63) -> Iterable[Object]:
        return (it for it in self.by_key[key][1:] if it.id < before)

    def history(self, bucket: str, key: str, before: int, limit: int) -> tuple[list[Object], bool]:
        return list(self.versions(bucket, key, before))[:limit], False

    def marker_position(self, bucket: str, key: str, version_id: str) -> int:
        return 1 if version_id == rows.NULL_VERSION else int(version_id, 16)


def list_page(backend: FakeBackend, **query: str) -> ElementTree.Element:
    params = {name.replace("_", "-"): text for name, text in query.items()}
    request = SimpleNamespace(backend=backend, bucket="b", query=params, headers={}, key_prefix="")
    return ElementTree.fromstring(cast(bytes, list_versions.listing(cast(S3Request, request)).content))


def page_entries(page: ElementTree.Element) -> list[tuple[str, ...]]:
    return [
        tuple(item.findtext(NS + name, "") for name in ("Key", "VersionId", "IsLatest", "Prefix"))
        for item in page if item.tag in (NS + "Version", NS + "DeleteMarker", NS + "CommonPrefixes")
    ]


KEYS = st.dictionaries(st.text("a/b", min_size=1, max_size=3), st.integers(1, 7), max_size=8)


@given(KEYS, st.integers(1, 5), st.sampled_from(["", "/"]), st.sampled_from(["", "a", "a/"]))
def test_pages_cover_all_versions(counts: dict[str, int], most: int, delimiter: str, prefix: str) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(list_versions, "PAGE", 5)  # the largest value of `most`
        backend, listed = FakeBackend(counts), []
        params: dict[str, Any] = {"delimiter": delimiter, "prefix": prefix, "max_keys": str(most)}
        while True:
            page = list_page(backend, **params)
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
            ids = [it.version_id for it in backend.by_key[key]]
            expected += [(key, id, "true" if not number else "false", "") for number, id in enumerate(ids)]
    assert sorted(listed) == sorted([*expected, *prefixes])
    assert [it for it in listed if it[0]] == expected, "in order"


def test_resume_after_null_version_or_key_marker() -> None:
    backend = FakeBackend({"a": 3, "b": 1})
    assert [it[:2] for it in page_entries(list_page(backend, key_marker="a", version_id_marker="null"))] == [
        ("b", "null")
    ]
    assert [it[0] for it in page_entries(list_page(backend, key_marker="a"))] == ["b"]
