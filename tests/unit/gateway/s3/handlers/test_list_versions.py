"""Tests that the concatenated pages of a version listing equal a naive listing."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.gateway.s3 import rows
from p2pfs.gateway.s3.handlers import list_versions
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.rows import Object

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


class Shelves:
    """A fake backend with the given number of versions for each key. The oldest is the null version."""

    def __init__(self, counts: dict[str, int]) -> None:
        self.kept = {
            key: [Object(key, 1, 0, id, cid="c" if id % 3 else "", is_null=id == 1) for id in range(count, 0, -1)]
            for key, count in counts.items()
        }

    def bucket(self, name: str) -> None:
        pass

    def after(self, kind: str, bucket: str) -> Callable[[str, int], list[Object]]:
        def ask(key: str, limit: int) -> list[Object]:
            which = slice(1) if kind == rows.OBJECT else slice(1, None)
            return [it for name in sorted(self.kept) if name > key for it in self.kept[name][which]][:limit]

        return ask

    def versions(self, bucket: str, key: str, before: int = 1 << 63) -> Iterable[Object]:
        return (it for it in self.kept[key][1:] if it.id < before)

    def history(self, bucket: str, key: str, before: int, limit: int) -> tuple[list[Object], bool]:
        return list(self.versions(bucket, key, before))[:limit], False

    def id_of(self, bucket: str, key: str, version_id: str) -> int:
        return 1 if version_id == rows.NULL else int(version_id, 16)


def ask(backend: Shelves, **query: str) -> ElementTree.Element:
    words = {name.replace("_", "-"): text for name, text in query.items()}
    request = SimpleNamespace(backend=backend, bucket="b", query=words, headers={})
    return ElementTree.fromstring(cast(bytes, list_versions.listing(cast(S3Request, request)).content))


def shown(page: ElementTree.Element) -> list[tuple[str, ...]]:
    return [
        tuple(item.findtext(NS + name, "") for name in ("Key", "VersionId", "IsLatest", "Prefix"))
        for item in page if item.tag in (NS + "Version", NS + "DeleteMarker", NS + "CommonPrefixes")
    ]


KEYS = st.dictionaries(st.text("a/b", min_size=1, max_size=3), st.integers(1, 7), max_size=8)


@given(KEYS, st.integers(1, 5), st.sampled_from(["", "/"]), st.sampled_from(["", "a", "a/"]))
def test_pages_together_are_all_of_it(counts: dict[str, int], most: int, delimiter: str, prefix: str) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(list_versions, "PAGE", 5)  # the largest value of `most`
        backend, found = Shelves(counts), []
        wish: dict[str, Any] = {"delimiter": delimiter, "prefix": prefix, "max_keys": str(most)}
        while True:
            page = ask(backend, **wish)
            rows_of_it = shown(page)
            assert len(rows_of_it) <= most
            found += rows_of_it
            if page.findtext(NS + "IsTruncated") == "false":
                break
            assert len(rows_of_it) == most
            wish["key_marker"] = page.findtext(NS + "NextKeyMarker")
            wish["version_id_marker"] = page.findtext(NS + "NextVersionIdMarker", "")
            assert wish["version_id_marker"] or wish["key_marker"].endswith("/"), "boto3 takes none for an error"
    wanted, folded = [], set()
    for key in sorted(counts):
        if not key.startswith(prefix):
            continue
        head, slash, _ = key[len(prefix):].partition("/")
        if delimiter and slash:
            folded.add(("", "", "", prefix + head + slash))
        else:
            ids = [it.version_id for it in backend.kept[key]]
            wanted += [(key, id, "true" if not number else "false", "") for number, id in enumerate(ids)]
    assert sorted(found) == sorted([*wanted, *folded])
    assert [it for it in found if it[0]] == wanted, "in order"


def test_it_goes_on_after_the_null_version_and_after_a_key_alone() -> None:
    backend = Shelves({"a": 3, "b": 1})
    assert [it[:2] for it in shown(ask(backend, key_marker="a", version_id_marker="null"))] == [("b", "null")]
    assert [it[0] for it in shown(ask(backend, key_marker="a"))] == ["b"]
