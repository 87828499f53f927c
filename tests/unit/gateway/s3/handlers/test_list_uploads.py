"""Tests that paginated listings return every upload, however many a key has, in the order of initiation."""

import contextlib
from collections.abc import Iterator
from typing import cast
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.buckets.rows import UPLOAD, Object, next_upload_number, upload_id, upload_number
from p2pfs.gateway.s3.handlers import list_objects, multipart
from p2pfs.gateway.s3.response import S3Response
from p2pfs.ledger.rows import RowKey
from tests.unit.gateway.buckets.local_node import BUCKET, LocalNode

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with contextlib.closing(LocalNode(tmp_path_factory.mktemp("uploads"))) as node:
        yield node


def parse(response: S3Response) -> ElementTree.Element:
    return ElementTree.fromstring(cast(bytes, response.content))


def list_all(node: LocalNode, most: int) -> list[tuple[str, str]]:
    listed: list[tuple[str, str]] = []
    query = {"max-uploads": str(most)}
    while True:
        page = parse(list_objects.uploads(node.request("GET", query)))
        entries = [(it.findtext(NS + "Key", ""), it.findtext(NS + "UploadId", "")) for it in page.iter(NS + "Upload")]
        listed += entries
        if page.findtext(NS + "IsTruncated") == "false":
            return listed
        assert len(entries) == most
        query |= {"key-marker": page.findtext(NS + "NextKeyMarker", ""),
                  "upload-id-marker": page.findtext(NS + "NextUploadIdMarker", "")}


def fill(node: LocalNode, uploads: list[tuple[str, int]]) -> None:
    node.replace_rows((RowKey(UPLOAD, BUCKET, key, id), Object(key, 1, 0, id).value()) for key, id in uploads)


@pytest.mark.trouble
@given(st.dictionaries(st.text("ab", min_size=1, max_size=3), st.integers(1, 7), max_size=8), st.integers(1, 5))
def test_pages_cover_all_uploads(node: LocalNode, counts: dict[str, int], most: int) -> None:
    uploads = [(key, id) for key in sorted(counts) for id in range(1, counts[key] + 1)]
    fill(node, uploads)
    assert list_all(node, most) == [(key, upload_id(id)) for key, id in uploads]


def test_uploads_are_listed_in_the_order_of_initiation(node: LocalNode) -> None:
    earlier = "f3a09c11d27b45"  # from a version that drew all of an ID at random
    fill(node, [("k", upload_number(earlier))])
    ids = [parse(multipart.create(node.request("POST", {}))).findtext(NS + "UploadId", "") for _ in range(12)]
    assert [id for _, id in list_all(node, 5)] == [earlier, *ids]


@pytest.mark.parametrize("last", [0, 1, 16**14 - 2**36 - 1, 16**14 - 1])
def test_an_upload_id_is_random_and_keeps_the_form_that_older_versions_accept(last: int) -> None:
    lowest, highest = next_upload_number(last, lambda _: 0), next_upload_number(last, lambda limit: limit - 1)
    assert lowest > 0 and highest - lowest >= 2**36 - 1 and upload_number(upload_id(highest)) == highest
