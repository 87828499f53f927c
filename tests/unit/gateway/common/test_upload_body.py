"""Tests reading a request body into memory."""

from __future__ import annotations

import io
import tracemalloc
from types import SimpleNamespace
from typing import Any

from p2pfs.gateway.common.upload_body import Upload


def test_tiny_pieces_take_no_more_memory_than_the_content() -> None:
    content = bytes(range(256)) * 256
    source = io.BytesIO(content)
    body: Any = SimpleNamespace(read=lambda size: source.read(2))
    tracemalloc.start()
    try:
        assert Upload(body).read_all() == content
        assert tracemalloc.get_traced_memory()[1] < 3 * len(content)
    finally:
        tracemalloc.stop()
