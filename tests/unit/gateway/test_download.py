"""Tests the response for a file of the console or of a share link."""

from unittest import mock

import pytest
from werkzeug.wrappers import Request

from p2pfs.gateway.files.download import file_response
from p2pfs.gateway.files.file_entries import FileRow
from tests.unit.gateway.zip_entries import ONE


@pytest.mark.parametrize(("ranges", "is_download", "status", "encoding"), [
    ("0-3", False, 206, "gzip"), ("0-3,900-903", False, 200, "gzip"), ("5000-", False, 416, None),
    ("0-3", True, 206, None), ("0-3,900-903", True, 206, None),
])
def test_ranges_of_an_encoded_object(ranges: str, is_download: bool, status: int, encoding: str | None) -> None:
    row = FileRow("a", "a", "file", "object", 1000, cid=ONE, content_type="text/html", content_encoding="gzip")
    response = file_response(Request.from_values(headers={"Range": f"bytes={ranges}"}), mock.Mock(), row, is_download)
    assert (response.status_code, response.headers.get("Content-Encoding")) == (status, encoding)
