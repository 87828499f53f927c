"""Tests reading a request body into memory."""

import io
import tracemalloc

import pytest

from p2pfs.gateway.http.body import gather


@pytest.mark.trouble
def test_tiny_pieces_take_no_more_memory_than_the_content() -> None:
    content = bytes(range(256)) * 256
    source = io.BytesIO(content)
    tracemalloc.start()
    try:
        assert gather(lambda size: source.read(2), 2 * len(content)) == content
        assert tracemalloc.get_traced_memory()[1] < 3 * len(content)
    finally:
        tracemalloc.stop()
