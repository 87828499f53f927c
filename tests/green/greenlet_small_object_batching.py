"""Tests which uploads the gateway holds in memory for a batch."""

import contextlib

import pytest

from p2pfs.gateway.buckets.object_upload import MAX_BUFFERED_BYTES, SmallObjects
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.threads_and_buffers import SPOOL
from p2pfs.protocol.wire import MAX_SMALL

MIB = 1024 * 1024


class ScriptedNode(NodeClient):
    def __init__(self, leaf_bytes: int) -> None:
        super().__init__("/nowhere")
        self.uploads.leaf_bytes = lambda: leaf_bytes  # type: ignore[method-assign]


@pytest.mark.parametrize("limit", [MIB, MAX_SMALL])
def test_the_node_sets_the_size_limit(limit: int) -> None:
    objects = SmallObjects(ScriptedNode(limit))
    assert [objects.admits(size) for size in (0, 1, limit, limit + 1)] == [False, True, True, False]


def test_uploads_beyond_the_memory_limit_are_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    objects = SmallObjects(ScriptedNode(MIB))
    with contextlib.suppress(ConnectionError), contextlib.ExitStack() as uploads:
        for _ in range(MAX_BUFFERED_BYTES // MIB):
            assert objects.admits(MIB)
            uploads.enter_context(objects.reserved(MIB))
        assert objects.admits(MIB), "it can wait in the spool"
        monkeypatch.setattr(SPOOL, "memory_bytes", SPOOL.limits.memory - MIB)
        assert not objects.admits(MAX_SMALL + 1)
        assert objects.admits(MAX_SMALL)
        raise ConnectionError
    assert objects.admits(MIB)
