"""The console's load on a node is bounded, regardless of the number of viewers."""

from typing import Any

import pytest

from p2pfs import errors
from p2pfs.gateway.web import event_stream


class FakeNode:
    def peers(self) -> None:
        raise errors.Unreachable("no")


def test_listener_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "MAX_LISTENERS", 1)
    feed, node = event_stream.Feed(), FakeNode()
    one: Any = feed.listen(node)  # type: ignore[arg-type]
    assert next(one).startswith(b"retry")
    with pytest.raises(errors.Busy):
        feed.listen(node)  # type: ignore[arg-type]
    one.close()
    feed.listen(node)  # type: ignore[arg-type]
