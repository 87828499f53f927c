"""Tests which uploads the gateway holds in memory for a batch."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest

from p2pfs.core.protocol.wire import MAX_SMALL
from p2pfs.gateway.buckets.small_object_batching import MAX_BUFFERED_BYTES, SmallObjects
from p2pfs.gateway.common.node_client import NodeClient

MIB = 1024 * 1024


class ScriptedNode(NodeClient):
    def __init__(self, response: dict[str, Any]) -> None:
        super().__init__("/nowhere")
        self._response = response

    def rows(self, **fields: Any) -> dict[str, Any]:
        return self._response


def is_admitted(objects: SmallObjects, size: int) -> bool:
    with objects.admit(size) as is_batched:
        return is_batched


@pytest.mark.parametrize(("response", "limit"), [({"leaf_bytes": MIB}, MIB), ({}, MAX_SMALL)], ids=["new", "older"])
def test_the_node_sets_the_size_limit(response: dict[str, Any], limit: int) -> None:
    objects = SmallObjects(ScriptedNode(response))
    assert [is_admitted(objects, size) for size in (0, 1, limit, limit + 1)] == [False, True, True, False]


def test_uploads_beyond_the_memory_limit_are_streamed() -> None:
    objects = SmallObjects(ScriptedNode({"leaf_bytes": MIB}))
    with contextlib.suppress(ConnectionError), contextlib.ExitStack() as uploads:
        assert all(uploads.enter_context(objects.admit(MIB)) for _ in range(MAX_BUFFERED_BYTES // MIB))
        assert not is_admitted(objects, MAX_SMALL + 1)
        assert is_admitted(objects, MAX_SMALL)
        raise ConnectionError
    assert is_admitted(objects, MIB)
