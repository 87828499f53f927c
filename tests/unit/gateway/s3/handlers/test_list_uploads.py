"""Tests that paginated listings return every upload, however many a key has."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import cast
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.core.buckets.rows import Object, upload_id
from p2pfs.gateway.s3.handlers import list_uploads
from p2pfs.gateway.s3.request import S3Request

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


class FakeBackend:
    """A fake backend with the given number of uploads for each key."""

    def __init__(self, counts: dict[str, int]) -> None:
        self.by_key = {key: [Object(key, 1, 0, id) for id in range(1, count + 1)] for key, count in counts.items()}

    def bucket(self, name: str) -> None:
        pass

    def row_source(self, kind: str, bucket: str) -> Callable[[str, int], list[Object]]:
        return lambda key, limit: [
            it for name in sorted(self.by_key) if name >= key for it in self.by_key[name]
        ][:limit]

    def uploads(self, bucket: str, key: str, after: int = 0) -> Iterable[Object]:
        return (it for it in self.by_key[key] if it.id > after)


@given(st.dictionaries(st.text("ab", min_size=1, max_size=3), st.integers(1, 7), max_size=8), st.integers(1, 5))
def test_pages_cover_all_uploads(counts: dict[str, int], most: int) -> None:
    listed: list[tuple[str, str]] = []
    query = {"max-uploads": str(most)}
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(list_uploads, "PAGE", 5)
        while True:
            request = SimpleNamespace(backend=FakeBackend(counts), bucket="b", query=query, key_prefix="")
            page = ElementTree.fromstring(cast(bytes, list_uploads.listing(cast(S3Request, request)).content))
            entries = [
                (it.findtext(NS + "Key", ""), it.findtext(NS + "UploadId", "")) for it in page.iter(NS + "Upload")
            ]
            listed += entries
            if page.findtext(NS + "IsTruncated") == "false":
                break
            assert len(entries) == most
            query |= {"key-marker": page.findtext(NS + "NextKeyMarker", ""),
                      "upload-id-marker": page.findtext(NS + "NextUploadIdMarker", "")}
    assert listed == [(key, upload_id(id)) for key in sorted(counts) for id in range(1, counts[key] + 1)]
