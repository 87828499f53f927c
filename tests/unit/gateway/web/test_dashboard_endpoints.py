"""Tests that the dashboard's load on a node is bounded, regardless of the number of viewers, pins and objects."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

from p2pfs import errors
from p2pfs.core.meta.ledger import RowKey
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.web import dashboard_endpoints, event_stream

CID = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku"


class FakePin(NamedTuple):
    name: str


class FakeNode(LedgerClient):
    """A fake node whose `peers` fails and whose list of pins never ends."""

    def __init__(self) -> None:
        self.ledger = self

    def peers(self) -> None:
        raise errors.Unreachable("no")

    def pins(self) -> Any:
        number = 0
        while True:
            yield FakePin(f"pin{number}")
            number += 1

    def rows(self, allow_stale: bool = False, after: RowKey | None = None, **_: Any) -> dict[str, Any]:
        """Return one bucket with an endless list of objects."""
        after = after or RowKey("")
        number = after.key.count("a") + 1
        value = f'{{"at":1000,"cid":"{CID}"}}'
        if after.kind == "object":
            return {"rows": [["object", after.bucket, "a" * number, 0, 1, value]]}
        return {"rows": [] if after.key else [["bucket", "", "b-1", 0, 1, "{}"]]}


def test_listener_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "MAX_LISTENERS", 1)
    feed, node = event_stream.Feed(), FakeNode()
    one: Any = feed.listen(node)  # type: ignore[arg-type]
    assert next(one).startswith(b"retry")
    with pytest.raises(errors.Busy):
        feed.listen(node)  # type: ignore[arg-type]
    one.close()
    feed.listen(node)  # type: ignore[arg-type]


def test_search_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dashboard_endpoints, "MAX_PINS", 3)
    monkeypatch.setattr(dashboard_endpoints, "MAX_OBJECTS", 2)
    found, _ = dashboard_endpoints.PinList().get(FakeNode())  # type: ignore[arg-type]
    assert [pin.name for pin in found] == ["pin0", "pin1", "pin2", "s3://b-1/a", "s3://b-1/aa"]
